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
# Time in seconds after which a running request stops counting towards its user's concurrency limit. Such a slow request
# is only waiting for an unresponsive node or a slow GPU driver, and puts no load on this agent.
_SLOW_REQUEST_SECONDS = 1.0
# Maximum seconds that a new request for resources waits behind the same user's other requests before it starts. This
# wait plus the time to run the request must stay below the client's timeout of 30 s.
_START_TIMEOUT_SECONDS = 15.0


class NodeCallQueue:
    """Limits the concurrent renewal and release calls to one node. The call with the earliest deadline starts next."""

    def __init__(self) -> None:
        self._running = 0
        self._waiting: list[tuple[float, int, trio.Event]] = []
        """A heap of the waiting calls, ordered by deadline.

        If an entry's event is already set, its call has started or given up, and the entry is skipped.
        """
        self._call_numbers = itertools.count()
        """Numbers the calls, so that calls with the same deadline start in their order of arrival."""

    @contextlib.contextmanager
    def enqueue(self, deadline: float) -> Generator[trio.Event]:
        """Queues a call to the node, and yields an event that is set when the call may start.

        Leaving the `with` block makes room for the next queued call.
        """
        may_start = trio.Event()
        try:
            self._add_waiting_call(deadline, may_start)
            yield may_start
        finally:
            if may_start.is_set():
                self._running -= 1
            may_start.set()
            self._start_calls_up_to_limit()

    def move_to_front(self, may_start: trio.Event) -> None:
        """Gives a queued call the highest priority. The call is identified by the event that `enqueue` yielded."""
        self._add_waiting_call(-math.inf, may_start)

    def _add_waiting_call(self, deadline: float, may_start: trio.Event) -> None:
        heapq.heappush(self._waiting, (deadline, next(self._call_numbers), may_start))
        self._start_calls_up_to_limit()

    def _start_calls_up_to_limit(self) -> None:
        while self._waiting and self._running < MAX_CONCURRENT_CALLS:
            _, _, may_start = heapq.heappop(self._waiting)
            if not may_start.is_set():
                self._running += 1
                may_start.set()


class UserRequestQueue:
    """A FIFO queue that limits how many of one user's requests for resources run at once.

    A user may send thousands of requests together. The limit leaves the agent time for lease renewals, gossip and other
    users.

    The agent also pauses the queue when its lease renewals are running late. `paused_until` returns the time at which
    that pause ends.
    """

    def __init__(self, paused_until: Callable[[], float]) -> None:
        self._paused_until = paused_until
        self._front_of_queue = trio.StrictFIFOLock()
        self._running: dict[object, float] = {}
        """The start time of each running request that counts towards the limit, oldest first."""
        self._request_ended = trio.lowlevel.ParkingLot()

    @contextlib.asynccontextmanager
    async def acquire_slot(self, *, waits: bool = False) -> AsyncGenerator[float]:
        """Waits until a request for resources may start, and yields the seconds that the request has waited.

        During the `with` block, the request counts towards the limit on the user's concurrent requests. Raises Busy if
        the request cannot start in time, unless the request is willing to wait for capacity (`waits`).
        """
        queued_at = trio.current_time()
        request_token = object()
        # Take the lock before setting a timer, so that only the first request in the queue has a timer. Thousands of
        # timers that fire at once would stall the agent.
        async with self._front_of_queue:
            if len(self._running) >= MAX_CONCURRENT_REQUESTS or self._paused_until() > trio.current_time():
                await self._wait_for_slot_or_raise_busy(math.inf if waits else queued_at + _START_TIMEOUT_SECONDS)
        self._running[request_token] = trio.current_time()
        try:
            yield trio.current_time() - queued_at
        finally:
            self._running.pop(request_token, None)
            # Wake the request at the front of the queue.
            self._request_ended.unpark()

    async def _wait_for_slot_or_raise_busy(self, deadline: float) -> None:
        """Waits until another request may start. Raises Busy if `deadline` passes first."""
        with trio.move_on_at(deadline):
            await self._wait_for_free_slot()
            return
        message = (
            f"the agent is overloaded with claims: this request did not start within {_START_TIMEOUT_SECONDS:.0f} s"
        )
        raise Busy(message, hint="make fewer requests at a time, or let them wait", retry_ms=1000)

    async def _wait_for_free_slot(self) -> None:
        """Waits until new requests are no longer paused, and the number of running requests is below the limit."""
        while (until := self._paused_until()) > trio.current_time():  # noqa: ASYNC110 - the time may move
            await trio.sleep_until(until)
        if len(self._running) >= MAX_CONCURRENT_REQUESTS:
            # Wait for a request to end. If the oldest request runs for too long, stop counting it towards the limit.
            oldest, oldest_started_at = next(iter(self._running.items()))
            with trio.move_on_at(oldest_started_at + _SLOW_REQUEST_SECONDS):
                await self._request_ended.park()
            if len(self._running) >= MAX_CONCURRENT_REQUESTS:
                del self._running[oldest]
