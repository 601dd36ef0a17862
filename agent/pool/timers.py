"""Lets a decision that depends on the time say when it must be made again."""

from __future__ import annotations

import math


class Timers:
    """The time of one decision. `next_at` is the earliest later time at which one of its answers changes."""

    def __init__(self, now: float) -> None:
        self.now: float = now
        self.next_at: float = math.inf

    def has_passed(self, since: float, seconds: float) -> bool:
        """Returns True once `seconds` have passed since the time `since`."""
        at = since + seconds
        if at > self.now:
            self.next_at = min(self.next_at, at)
        return at <= self.now
