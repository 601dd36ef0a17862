"""`Burst`: identical concurrent requests that may wait. They search in parallel, but finish in order of arrival.

A wait group gets one grant for each round trip, on the first node that offers it a turn. That is fair when capacity is
short, but it is slow on an idle cluster, and ignores the option `pick`. So a request tries a search first:

    1. Admission   Requests start in order of arrival, while the view shows capacity for all that have started.
                   If there is a wait group, the request joins the group instead, unless the group is about to drain.
    2. Search      Up to `_AT_ONCE` searches run at the same time. `stalls` moves them away from a silent node.
    3. Commit      A request withholds its result until all older ones have left the burst. If one of those has
                   had to queue, the request releases its claim, and queues behind it.

The view may be wrong, so step 1 only makes a release in step 3 rare. Step 3 alone keeps the order.

Example: A, B and C each want a GPU. The view shows three, but only one is free, and B's claim reaches the node first.
A is refused, and queues. B then releases the GPU and queues, and so does C. The wait group gives the GPU to A.
"""

from __future__ import annotations

import contextlib
from collections.abc import Generator

import trio

from .call_queue import REQUESTS_AT_ONCE
from .owners import Owners
from .request import Outcome, ReserveRequest
from .search import Search
from .stalls import SearchOnce, StallWatch
from .waitlist import Waitlist

# Maximum number of requests that have started to search but have not returned their result. Results are returned in
# order, so this also bounds the granted claims that sit unused behind one slow search.
_AT_ONCE = 2 * REQUESTS_AT_ONCE
# A claim that was held back for more seconds than this is renewed first, because the caller assumes a full lease.
_FRESH_SECONDS = 0.2


class Burst:
    """The identical requests (same `ReserveRequest.kind`) that have no answer yet and are not in the wait queue."""

    def __init__(self, owners: Owners, waitlist: Waitlist) -> None:
        self._owners = owners
        self._waitlist = waitlist
        self._stalls = StallWatch(owners)
        self.size: int = 0
        """The number of requests in the burst, including those that may not start to search yet."""
        self._entrance = trio.StrictFIFOLock()
        """Held by the next request that wants to start its search, so that only one request checks for capacity."""
        self._admitted: list[trio.Event] = []
        """One event for each request that may search, oldest first. It is set when all older requests have left."""
        self._left = trio.lowlevel.ParkingLot()
        """Wakes the request that holds `_entrance` whenever a searching request leaves the burst."""
        self._credit = 0
        """How many more requests may start to search, going by the free capacity that the cluster view last showed."""

    async def search(self, request: ReserveRequest, since: float, deadline: float, once: SearchOnce) -> Outcome | None:
        """Searches for a claim. Returns the final outcome, or None if the request must join the wait queue.

        After None, the caller must queue the request without a trio checkpoint in between, to keep the order. `since`:
        when the request began to wait. `deadline`: when the request gives up, even during its search.
        """
        is_follower = self.size > 0
        outcome: Outcome | None = None
        kept_s = 0.0
        with trio.move_on_at(deadline) as patience, self._entered() as is_oldest:
            if not await self._admit(request, is_oldest):
                return None
            outcome = await self._stalls.search(request, deadline, once)
            if not is_oldest.is_set():
                found_at = trio.current_time()
                async with self._owners.unless_delivered(request.caller) as kept:
                    kept.extend(outcome.claims if outcome else ())
                    await is_oldest.wait()
                kept_s = trio.current_time() - found_at
            if is_follower and outcome and outcome.claims and self._waitlist.has_older(request, since):
                await self._owners.give_back(outcome.claims, request.caller)
                return None
        if patience.cancelled_caught:
            what = request.task.demand or "a node"
            waited = trio.current_time() - since
            return Outcome(reason=f"waited {waited:.0f} s in vain for {what}; {self._stalls.cause_of_delay()}")
        if outcome and outcome.claims and kept_s > _FRESH_SECONDS:
            return await self._renewed(request, outcome)
        return outcome

    @contextlib.contextmanager
    def _entered(self) -> Generator[trio.Event]:
        """Counts a request as part of the burst during the block. Yields the event that `_admitted` holds for it."""
        is_oldest = trio.Event()
        self.size += 1
        self._stalls.note_requests(self.size)
        try:
            yield is_oldest
        finally:
            self.size -= 1
            self._stalls.note_requests(self.size)
            if is_oldest in self._admitted:
                self._admitted.remove(is_oldest)
                if self._admitted:
                    self._admitted[0].set()
                self._left.unpark()

    async def _admit(self, request: ReserveRequest, is_oldest: trio.Event) -> bool:
        """Waits for the request's turn. Returns True if it may search, and False if it must join the wait queue."""
        try:
            # Try the lock without awaiting first, which saves most requests one pass through the event loop.
            self._entrance.acquire_nowait()
        except trio.WouldBlock:
            await self._entrance.acquire()
        try:
            while not await self._may_go_on(request):
                await self._left.park()
            if not self._admitted:
                if not await self._waitlist.has_emptied(request):
                    self._credit = 0
                    return False
                is_oldest.set()
            self._credit -= 1
            self._admitted.append(is_oldest)
            return True
        finally:
            self._entrance.release()

    async def _may_go_on(self, request: ReserveRequest) -> bool:
        """Returns True if no other request is searching, or if there is capacity to search alongside the others."""
        ahead = len(self._admitted)
        if not ahead:
            return True
        if ahead >= _AT_ONCE or self._waitlist.has_equal(request):
            return False
        if self._credit <= 0:
            # Counting capacity runs a costly placement, so count enough for the requests that are likely to follow too.
            capacity = await Search(self._owners, request).count_capacity(2 * ahead + REQUESTS_AT_ONCE)
            self._credit = capacity - ahead
        # The other requests may have finished while the capacity was being counted.
        return self._credit > 0 or not self._admitted

    async def _renewed(self, request: ReserveRequest, outcome: Outcome) -> Outcome | None:
        """Renews the outcome's claims and returns it. Returns None if a claim has ended or its node does not answer."""
        async with self._owners.unless_delivered(request.caller) as kept:
            kept.extend(outcome.claims)
            claims = await Search(self._owners, request).confirmed(outcome.claims, outcome.parts)
        if not claims:
            await self._owners.give_back(outcome.claims, request.caller)
            return None
        return outcome._replace(claims=tuple(claims))
