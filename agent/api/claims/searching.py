"""`Searching`: the requests that may wait, but have not joined the wait queue yet, so that `cancel` finds them too.

Such a request searches for free capacity, or stays in a `Burst` behind equal requests. With a silent node, this takes
seconds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

import trio

from ....placement.resources.demand import Demand
from .owners import Owners
from .request import Outcome, ReserveRequest
from .waiters import Waiter
from .waitlist import CANCELLED, Waiting


class _OpenSearch(NamedTuple):
    request: ReserveRequest
    waiter: Waiter
    scope: trio.CancelScope


class Searching:
    """The searches of one agent's callers."""

    def __init__(self, owners: Owners) -> None:
        self._owners = owners
        self._entries: dict[tuple[int, str], _OpenSearch] = {}
        """By uid and claim id. The coordinator runs only one request with each of these keys at a time."""

    async def run(
        self, request: ReserveRequest, waiter: Waiter, search: Callable[[], Awaitable[Outcome | None]]
    ) -> Outcome | None:
        """Returns the result of `search`, or `CANCELLED`. A result of None is returned without a further checkpoint."""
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
        if outcome is not None and outcome.claims:  # the search has finished before it noticed the cancellation
            await self._owners.give_back(outcome.claims, request.caller)
        return CANCELLED

    def waiting(self) -> Iterator[Waiting]:
        """Yields the requests as waiters without a wait group."""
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
