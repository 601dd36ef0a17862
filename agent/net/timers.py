"""The timers of the gossip core, and the sleep until the earliest timer. `GossipDriver` fires them.

A timer is never cancelled: the core ignores a token that no longer matters. One heap and one sleeping task for all of
them cost less than a task for each timer, because most pings are answered before their deadline.
"""

import heapq
import time
from collections.abc import Callable

import trio

from ...gossip.values.effects import Token
from ...gossip.values.histogram import Histogram
from ..node.clock import monotonic_with_suspend


class TimerHeap:
    """A heap of timers in trio's clock. One task may `sleep_until_due`."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Token]] = []
        self._count = 0
        self._sleeping: trio.CancelScope | None = None
        self.lateness: Histogram = Histogram()
        """Delay of timers in seconds, which shows how long the event loop delays packets."""

    @property
    def next_deadline(self) -> float:
        """The time of the earliest timer; infinite without one."""
        return self._heap[0][0] if self._heap else float("inf")

    def schedule(self, token: Token, after: float) -> None:
        when = trio.current_time() + after
        self._count += 1
        heapq.heappush(self._heap, (when, self._count, token))
        if self._sleeping is not None and when < self._sleeping.deadline:
            self._sleeping.deadline = when

    def pop_due(self, now: float) -> list[Token]:
        """Removes the timers due at `now`, and returns their tokens, earliest first."""
        if self.next_deadline <= now:
            self.lateness.observe(now - self.next_deadline)
        due: list[Token] = []
        while self.next_deadline <= now:
            due.append(heapq.heappop(self._heap)[2])
        return due

    async def sleep_until_due(self) -> None:
        """Sleeps until the earliest timer is due. `schedule` and `drop_obsolete` adjust a sleep in progress."""
        with trio.CancelScope(deadline=self.next_deadline) as self._sleeping:
            await trio.sleep_forever()

    def drop_obsolete(self, is_obsolete: Callable[[Token], bool]) -> None:
        """Removes obsolete timers from the front of the heap, so that the sleeping task does not wake up for them."""
        while self._heap and is_obsolete(self._heap[0][2]):
            heapq.heappop(self._heap)
        if self._heap and self._sleeping is not None and self._sleeping.deadline != self._heap[0][0]:
            self._sleeping.deadline = self._heap[0][0]

    def coalesced_deadline(self, delay: float) -> float:
        """Returns the time of an existing timer within 25 % of `delay` from now, or exactly `delay` from now.

        Waking up together with another timer saves CPU time.
        """
        now = trio.current_time()
        low, high = now + 0.75 * delay, now + 1.25 * delay
        return min((when for when, _, _ in self._heap if low <= when <= high), default=now + delay)


def suspended_seconds_since_boot() -> float:
    """Returns the seconds of suspend since the boot: CLOCK_BOOTTIME minus CLOCK_MONOTONIC; 0 without such a clock."""
    return max(0.0, monotonic_with_suspend() - time.monotonic())
