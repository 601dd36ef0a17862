"""`PendingSearches`: tracks requests that have neither got their claims nor joined the wait queue yet.

Such a request is still searching for free capacity, or is waiting for earlier identical requests to finish their search
(see `SearchBurst`). This phase can take seconds if a node does not answer, so the request must be cancellable then.
Cancelling a claim that it has got so far would not stop it, because it may give that claim up and get another.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

import trio

from ...placement.resources.demand import Demand
from .node_client import NodeClient
from .request import ReserveOutcome, ReserveRequest
from .waiters import QueuedClaimRequest
from .waitlist import CANCELLED, WaitingRequest


class _PendingSearch(NamedTuple):
    request: ReserveRequest
    waiter: QueuedClaimRequest
    scope: trio.CancelScope


class PendingSearches:
    """The requests at this agent that are still searching for a node. They can be listed and cancelled."""

    def __init__(self, node_client: NodeClient) -> None:
        self._node_client = node_client
        self._entries: dict[tuple[int, str], _PendingSearch] = {}
        """The running searches by uid and claim id. Requests with the same uid and claim id never run concurrently."""

    async def run_cancellable_node_search(
        self,
        request: ReserveRequest,
        waiter: QueuedClaimRequest,
        search: Callable[[], Awaitable[ReserveOutcome | None]],
    ) -> ReserveOutcome | None:
        """Runs a request's `search` for a free node. Meanwhile, users can list the request and cancel it.

        Returns the result of `search`, or `CANCELLED`.

        A result of None means that the request must join the wait queue. No other trio task runs between the end of the
        search and that return, so no later request can get into the queue first.
        """
        key = request.caller.uid, request.claim_id
        outcome: ReserveOutcome | None = None
        with trio.CancelScope() as scope:
            self._entries[key] = _PendingSearch(request, waiter, scope)
            try:
                outcome = await search()
            finally:
                del self._entries[key]
        if not scope.cancel_called:
            return outcome
        if outcome is not None and outcome.claims:
            # The search got claims before it noticed the cancellation, so release them.
            await self._node_client.release_claims(outcome.claims, request.caller)
        return CANCELLED

    def waiting_requests(self) -> Iterator[WaitingRequest]:
        """Yields a `WaitingRequest` for each request that is still searching for a node and has not queued yet."""
        now = trio.current_time()
        for request, waiter, _ in self._entries.values():
            yield WaitingRequest(
                claim_id=request.claim_id,
                caller=request.caller,
                wait_group_id="",
                job=request.terms.get("job", ""),
                note=request.terms.get("note", ""),
                tasks=waiter.tasks,
                copies=request.copies,
                demand=request.task.demand or Demand(),
                waited_s=now - waiter.since,
                estimate=None,
            )

    def cancel(self, request: WaitingRequest) -> None:
        if (entry := self._entries.get((request.caller.uid, request.claim_id))) is not None:
            entry.scope.cancel()
