"""`Searching`: tracks requests that are willing to wait but have not joined the wait queue yet.

Such a request is still searching for free capacity, or is lined up in a `Burst` behind identical requests. This phase
can take seconds if a node does not answer, so `cancel` must be able to find the request during it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

import trio

from ...placement.resources.demand import Demand
from .owners import Owners
from .request import Outcome, ReserveRequest
from .waiters import Waiter
from .waitlist import CANCELLED, Waiting


class _OpenSearch(NamedTuple):
    request: ReserveRequest
    waiter: Waiter
    scope: trio.CancelScope


class Searching:
    """The running searches of one agent's callers, which can be listed and cancelled."""

    def __init__(self, owners: Owners) -> None:
        self._owners = owners
        self._entries: dict[tuple[int, str], _OpenSearch] = {}
        """The running searches by uid and claim id. The coordinator runs only one request for each key at a time."""

    async def run(
        self, request: ReserveRequest, waiter: Waiter, search: Callable[[], Awaitable[Outcome | None]]
    ) -> Outcome | None:
        """Runs `search` and returns its result, or `CANCELLED` if the request was cancelled meanwhile.

        If `search` returns None, the request must join the wait queue. This method then returns without a trio
        checkpoint, so the caller can queue the request before any other task runs.
        """
        key = request.caller.uid, request.claim_id
        outcome: Outcome | None = None
        with trio.CancelScope() as scope:
            self._entries[key] = _OpenSearch(request, waiter, scope)
            try:
                outcome = await search()
            finally:
                del self._entries[key]
        if not scope.cancel_called:
            return outcome
        if outcome is not None and outcome.claims:
            # The search got claims before it noticed the cancellation, so release them.
            await self._owners.give_back(outcome.claims, request.caller)
        return CANCELLED

    def waiting(self) -> Iterator[Waiting]:
        """Yields a `Waiting` entry for each request that is still searching. Its `wait_group_id` is empty."""
        now = trio.current_time()
        for request, waiter, _ in self._entries.values():
            yield Waiting(
                claim_id=request.claim_id,
                caller=request.caller,
                wait_group_id="",
                job=request.terms.get("job", ""),
                note=request.terms.get("note", ""),
                tasks=waiter.tasks,
                copies=request.copies,
                demand=request.task.demand or Demand(),
                waited_s=now - waiter.since,
                prospect=None,
            )

    def cancel(self, waiting: Waiting) -> None:
        if (entry := self._entries.get((waiting.caller.uid, waiting.claim_id))) is not None:
            entry.scope.cancel()
