"""Queues that keep thousands of claims from overloading an agent: one for renewals, and one for new requests.

If all calls started at once, most would time out, and their retries would keep the agents busy until the leases end.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import math
from collections.abc import AsyncGenerator, Callable, Generator

import trio

from ..errors import Busy

# Maximum number of concurrent renewal and release calls to one node. A higher limit would not make the node answer
# faster, and would use up more of the 64 connections that the node shares among all its peers.
MAX_CONCURRENT_CALLS = 8
# Maximum number of one user's new requests that run at the same time.
MAX_CONCURRENT_REQUESTS = 16
# A request that has run for this many seconds no longer counts towards `MAX_CONCURRENT_REQUESTS`. A request that takes
# so long is waiting for an unresponsive node or a slow GPU driver, and puts no load on this agent.
_SLOW_SECONDS = 1.0
# Maximum seconds that a new request waits in a `UserRequestQueue`. This wait plus the time to run the request must stay
# below the client's timeout of 30 s.
_START_SECONDS = 15.0


class NodeCallQueue:
    """Limits the concurrent renewal and release calls to one node. The call with the earliest deadline starts next."""

    def __init__(self) -> None:
        self._running = 0
        self._waiting: list[tuple[float, int, trio.Event]] = []
        """A heap of the waiting calls, ordered by deadline.

        If an entry's event is already set, its call has started or given up, and the entry is skipped.
        """
        self._numbers = itertools.count()

    @contextlib.contextmanager
    def enqueue(self, deadline: float) -> Generator[trio.Event]:
        """Queues a call, and yields an event that is set when the call may start. Leaving the block frees its slot."""
        turn = trio.Event()
        try:
            self._push(deadline, turn)
            yield turn
        finally:
            if turn.is_set():
                self._running -= 1
            turn.set()
            self._start_next()

    def move_to_front(self, turn: trio.Event) -> None:
        """Moves a waiting call to the front."""
        self._push(-math.inf, turn)

    def _push(self, deadline: float, turn: trio.Event) -> None:
        heapq.heappush(self._waiting, (deadline, next(self._numbers), turn))
        self._start_next()

    def _start_next(self) -> None:
        while self._waiting and self._running < MAX_CONCURRENT_CALLS:
            if not (turn := heapq.heappop(self._waiting)[2]).is_set():
                self._running += 1
                turn.set()


class UserRequestQueue:
    """Starts one user's new requests for resources in order of arrival, and limits how many run at once.

    The limit leaves the agent time for lease renewals, gossip and other users when many requests arrive together.
    `paused_until` returns the time before which no request may start. The agent sets such a pause when its lease
    renewals are running late.
    """

    def __init__(self, paused_until: Callable[[], float]) -> None:
        self._paused_until = paused_until
        self._front = trio.StrictFIFOLock()
        self._running: dict[object, float] = {}
        """The start time of each running request that counts towards the limit, oldest first."""
        self._ended = trio.lowlevel.ParkingLot()

    @contextlib.asynccontextmanager
    async def acquire_slot(self, *, waits: bool = False) -> AsyncGenerator[float]:
        """Waits until a request may start, and yields the seconds that it has spent in the queue.

        Raises Busy after `_START_SECONDS`, unless `waits` is true.
        """
        began, request = trio.current_time(), object()
        # Requests take this lock before they set a timer, so only the first request in the queue has one. Thousands of
        # timers that fire at once would stall the agent.
        async with self._front:
            if len(self._running) >= MAX_CONCURRENT_REQUESTS or self._paused_until() > trio.current_time():
                await self._wait_for_start(math.inf if waits else began + _START_SECONDS)
        self._running[request] = trio.current_time()
        try:
            yield trio.current_time() - began
        finally:
            self._running.pop(request, None)
            self._ended.unpark()

    async def _wait_for_start(self, deadline: float) -> None:
        with trio.move_on_at(deadline):
            await self._wait_for_free_slot()
            return
        message = f"the agent is overloaded with claims: this request did not start within {_START_SECONDS:.0f} s"
        raise Busy(message, hint="make fewer requests at a time, or let them wait", retry_ms=1000)

    async def _wait_for_free_slot(self) -> None:
        while (until := self._paused_until()) > trio.current_time():  # noqa: ASYNC110 - the time may move
            await trio.sleep_until(until)
        if len(self._running) >= MAX_CONCURRENT_REQUESTS:
            oldest, since = next(iter(self._running.items()))
            with trio.move_on_at(since + _SLOW_SECONDS):
                await self._ended.park()
            if len(self._running) >= MAX_CONCURRENT_REQUESTS:
                del self._running[oldest]
