"""Stores the timers that the gossip core sets, and sleeps until the earliest is due. `GossipDriver` fires them.

A timer is identified by a token, which is passed back to the core when the timer fires. Timers are never cancelled: the
core ignores a token that no longer matters. One heap with one sleeping task costs less than a task for each timer,
because most pings are answered before their deadline.
"""

import heapq
import time
from collections.abc import Callable

import trio

from ...gossip.values.effects import Token
from ...gossip.values.histogram import Histogram
from ..node.clock import monotonic_with_suspend


class TimerHeap:
    """A priority queue of timers on trio's clock. Only one task at a time may call `sleep_until_due`."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Token]] = []
        self._sequence_number = 0
        self._sleep_scope: trio.CancelScope | None = None
        self.lateness: Histogram = Histogram()
        """How many seconds late the timers fired. This also indicates how long the event loop delays packets."""

    @property
    def next_deadline(self) -> float:
        """The time at which the earliest timer is due, or infinity if there are no timers."""
        return self._heap[0][0] if self._heap else float("inf")

    def schedule(self, token: Token, after: float) -> None:
        deadline = trio.current_time() + after
        self._sequence_number += 1
        heapq.heappush(self._heap, (deadline, self._sequence_number, token))
        if self._sleep_scope is not None and deadline < self._sleep_scope.deadline:
            self._sleep_scope.deadline = deadline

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
        with trio.CancelScope(deadline=self.next_deadline) as self._sleep_scope:
            await trio.sleep_forever()

    def drop_obsolete(self, is_obsolete: Callable[[Token], bool]) -> None:
        """Removes obsolete timers from the front of the heap, so that the sleeping task does not wake up for them."""
        while self._heap and is_obsolete(self._heap[0][2]):
            heapq.heappop(self._heap)
        if self._heap and self._sleep_scope is not None and self._sleep_scope.deadline != self._heap[0][0]:
            self._sleep_scope.deadline = self._heap[0][0]

    def choose_coalesced_deadline(self, delay: float) -> float:
        """Returns a wake-up time about `delay` seconds from now, which coincides with an existing timer if possible.

        The result differs from the requested time by at most 25 % of `delay`. Sharing a wake-up with a timer saves CPU
        time.
        """
        now = trio.current_time()
        low, high = now + 0.75 * delay, now + 1.25 * delay
        return min((when for when, _, _ in self._heap if low <= when <= high), default=now + delay)


def suspended_seconds_since_boot() -> float:
    """Returns how long the machine has been suspended since boot, or 0 if the system has no clock for that.

    On Linux this is CLOCK_BOOTTIME minus CLOCK_MONOTONIC.
    """
    return max(0.0, monotonic_with_suspend() - time.monotonic())
