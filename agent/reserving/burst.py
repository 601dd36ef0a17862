"""`SearchBurst`: lets identical requests search for resources in parallel, but finish in their order of arrival.

This module handles requests that are willing to wait for capacity. Identical waiting requests form a wait group, which
queues at the nodes. A wait group gets only one grant per network round trip, from the first node that offers capacity.
That is fair when capacity is short. But it is slow on an idle cluster, and it ignores the option `pick`. So before a
request joins a wait group, it searches for a free node, in three steps:

    1. Admission   Requests start in order of arrival, as long as the local view of the cluster shows capacity for all
                   of them. If a wait group exists and is not about to empty, the request joins that group instead.
    2. Search      Up to `_MAX_CONCURRENT_SEARCHES` searches run at once. The module `stalls` steers them away from
                   unresponsive nodes.
    3. Commit      A request withholds its result until all older requests have left the burst. If an older request
                   has had to join the wait group, this request releases its claim and joins the group too.

Step 3 is what guarantees the order. Step 1 cannot, because the view may be out of date. Step 1 only makes it rare that
step 3 has to release a claim.

Example: A, B and C each want a GPU. The view shows three free GPUs, but only one is free, and B's request reaches the
node first. A is refused, and joins the wait group. B then releases the GPU and joins the group, followed by C. The wait
group gives the GPU to A.
"""

from __future__ import annotations

import contextlib
from collections.abc import Generator

import trio

from .call_queue import MAX_CONCURRENT_REQUESTS
from .node_client import NodeClient
from .request import ReserveOutcome, ReserveRequest
from .search import ClaimSearch
from .stalls import SearchOnce, StalledSearchWatchdog
from .waitlist import Waitlist

# Maximum number of identical requests that search for a node in parallel. Their results are returned in FIFO order, so
# one slow search makes the claims of all later requests sit unused. The limit bounds that waste.
_MAX_CONCURRENT_SEARCHES = 2 * MAX_CONCURRENT_REQUESTS
# Threshold in seconds for renewing a new lease before the client gets it. Results are returned in FIFO order, so a
# granted request can be held up behind older requests while its lease runs down.
_RENEW_AFTER_HELD_SECONDS = 0.2


class SearchBurst:
    """Lets identical requests search for free resources in parallel, but finish in their order of arrival.

    Requests are identical if they have the same `ReserveRequest.wait_group_key`. A request is tracked here until it
    gets its result or moves on to the wait queue.
    """

    def __init__(self, node_client: NodeClient, waitlist: Waitlist) -> None:
        self._node_client = node_client
        self._waitlist = waitlist
        self._stall_watchdog = StalledSearchWatchdog(node_client)
        self.size: int = 0
        """The number of identical requests that are searching, waiting to search, or waiting to return a result."""
        self._admission_lock = trio.StrictFIFOLock()
        """A lock that lets requests start their searches in FIFO order. Only its holder counts the free capacity."""
        self._admitted_requests: list[trio.Event] = []
        """One event for each request that is allowed to search, oldest first.

        A request's event is set when all older requests have finished.
        """
        self._search_ended = trio.lowlevel.ParkingLot()
        """A condition variable on which the next request waits to start its search. Notified when a search ends."""
        self._admissions_left = 0
        """The number of further requests that may start to search before free capacity has to be counted again."""

    async def search_in_arrival_order(
        self, request: ReserveRequest, waiting_since: float, deadline: float, search_once: SearchOnce
    ) -> ReserveOutcome | None:
        """Searches for a node that grants `request`, without overtaking older identical requests.

        Returns the outcome, or None if the request must join the wait queue. After None, the caller must add the
        request to the wait queue before its next trio checkpoint. Otherwise a younger request could overtake this
        request.

        At `deadline` the request gives up, even if it is still searching.
        """
        arrived_behind_others = self.size > 0
        outcome: ReserveOutcome | None = None
        held_back_s = 0.0
        with trio.move_on_at(deadline) as timeout, self._register_request_in_fifo_order() as is_oldest:
            if not await self._wait_for_turn_to_search_for_node(request, is_oldest):
                return None
            outcome = await self._stall_watchdog.search_with_restarts(request, deadline, search_once)

            # Hold the result back until all older requests have finished their searches.
            if not is_oldest.is_set():
                found_at = trio.current_time()
                async with self._node_client.release_on_failure(request.caller) as claims_to_release:
                    claims_to_release.extend(outcome.claims if outcome else ())
                    await is_oldest.wait()
                held_back_s = trio.current_time() - found_at

            # If an older request had to join the wait queue, give the claims up and queue behind that request.
            if (
                arrived_behind_others
                and outcome
                and outcome.claims
                and self._waitlist.has_older_waiter(request, waiting_since)
            ):
                await self._node_client.release_claims(outcome.claims, request.caller)
                return None

        if timeout.cancelled_caught:
            demand = request.task.demand or "a node"
            waited_s = trio.current_time() - waiting_since
            return ReserveOutcome(
                reason=f"waited {waited_s:.0f} s in vain for {demand}; {self._stall_watchdog.cause_of_delay()}"
            )
        if outcome and outcome.claims and held_back_s > _RENEW_AFTER_HELD_SECONDS:
            # Part of each lease was used up while this request waited for older requests. Renew the claims, because the
            # caller expects fresh leases.
            return await self._renew_claims(request, outcome)
        return outcome

    @contextlib.contextmanager
    def _register_request_in_fifo_order(self) -> Generator[trio.Event]:
        """Registers a request that wants to search for a node, for the duration of the `with` block.

        Requests search in parallel, but must return their results in FIFO order. The yielded event is set when it is
        this request's turn to return.
        """
        is_oldest = trio.Event()
        self.size += 1
        self._stall_watchdog.set_request_count(self.size)
        try:
            yield is_oldest
        finally:
            self.size -= 1
            self._stall_watchdog.set_request_count(self.size)
            # The request is finished. If it had been allowed to search, the oldest remaining request may now return its
            # result, and another request may begin to search.
            if is_oldest in self._admitted_requests:
                self._admitted_requests.remove(is_oldest)
                if self._admitted_requests:
                    self._admitted_requests[0].set()
                self._search_ended.unpark()

    async def _wait_for_turn_to_search_for_node(self, request: ReserveRequest, is_oldest_request: trio.Event) -> bool:
        """Waits until it is the turn of `request` to search for a free node, and returns True.

        Returns False if identical requests are in the wait queue. This request must then join the queue too, so that it
        does not overtake them.

        Sets the event `is_oldest_request` if no other request is searching.
        """
        try:
            # Try the lock without awaiting first, which saves most requests one pass through the event loop.
            self._admission_lock.acquire_nowait()
        except trio.WouldBlock:
            await self._admission_lock.acquire()
        try:
            # Check again each time that an earlier search ends.
            while not await self._may_start_search(request):
                await self._search_ended.park()
            if not self._admitted_requests:
                # No other request is searching, but identical requests in the wait queue must be served first.
                if not await self._waitlist.wait_for_identical_requests_to_drain(request):
                    # Make the next request count the free capacity again.
                    self._admissions_left = 0
                    return False
                is_oldest_request.set()
            self._admissions_left -= 1
            self._admitted_requests.append(is_oldest_request)
            return True
        finally:
            self._admission_lock.release()

    async def _may_start_search(self, request: ReserveRequest) -> bool:
        """Returns True if no other request is searching, or if the cluster has room for one more searching request."""
        searching_count = len(self._admitted_requests)
        if not searching_count:
            return True
        if searching_count >= _MAX_CONCURRENT_SEARCHES or self._waitlist.has_identical_waiter(request):
            return False
        if self._admissions_left <= 0:
            # Count how many more requests fit on the cluster. Counting is slow, so count ahead for the next several
            # requests too, and cache the result.
            max_count = 2 * searching_count + MAX_CONCURRENT_REQUESTS
            fitting_count = await ClaimSearch(self._node_client, request).count_fitting_requests(max_count)
            self._admissions_left = fitting_count - searching_count
        # The other searches may all have finished during the `await` above. A request that is alone may always search.
        return self._admissions_left > 0 or not self._admitted_requests

    async def _renew_claims(self, request: ReserveRequest, outcome: ReserveOutcome) -> ReserveOutcome | None:
        """Renews the claims in `outcome`, and returns the outcome with the renewed claims.

        If one of the claims has ended or its node does not answer, releases all the claims and returns None.
        """
        async with self._node_client.release_on_failure(request.caller) as claims_to_release:
            claims_to_release.extend(outcome.claims)
            claims = await ClaimSearch(self._node_client, request).confirm_claims(outcome.claims, outcome.parts)
        if not claims:
            await self._node_client.release_claims(outcome.claims, request.caller)
            return None
        return outcome._replace(claims=tuple(claims))
