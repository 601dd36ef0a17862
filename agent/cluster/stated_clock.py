"""Converts the times that another node publishes to our clock.

`node.clock` explains why no wall clocks are compared.
"""

from __future__ import annotations

import attrs

from ...placement.experience.history import History
from ..node.clock import ClockReading

# Limit in seconds below which a new difference of clocks is ignored. Published times are whole seconds.
SHIFT_SECONDS = 0.5


@attrs.define
class StatedClock:
    """The clock of one node: the seconds to add to its times to get times of our `Clock`."""

    reading: ClockReading | None = None
    states_times: bool = False
    shift: float = 0.0
    _stated: History | None = None
    _heard_at: float = 0.0
    _ours: History | None = None

    def move(self, seconds: float) -> None:
        """Sets a new difference, unless it is within the accuracy of the old one."""
        if abs(seconds - self.shift) > SHIFT_SECONDS:
            self.shift, self._ours = seconds, None

    def in_own_clock(self, stated: History, unix: float, node_id: str) -> History:
        """Returns the node's history in our clock, with impossible times corrected."""
        if stated is not self._stated:
            self._stated, self._heard_at, self._ours = stated, unix, None
        if self._ours is None:
            self._ours = stated.shifted(self.shift).bounded(self._heard_at).recorded_by(node_id)
        return self._ours
