"""Converts the times that another node publishes to our clock.

`node.clock` explains why no wall clocks are compared.
"""

from __future__ import annotations

import attrs

from ...placement.experience.history import History
from ..node.clock import ClockReading

# A node's clock offset is updated only if it changes by more than this. Published times are whole seconds.
SHIFT_SECONDS = 0.5


@attrs.define
class StatedClock:
    """The clock offset of one node. `shift`: the seconds to add to the node's times to get times of our `Clock`."""

    reading: ClockReading | None = None
    states_times: bool = False
    shift: float = 0.0
    _stated: History | None = None
    _received_at: float = 0.0
    _ours: History | None = None

    def move(self, seconds: float) -> None:
        """Sets the clock offset to `seconds`, unless that changes it by at most `SHIFT_SECONDS`."""
        if abs(seconds - self.shift) > SHIFT_SECONDS:
            self.shift, self._ours = seconds, None

    def in_own_clock(self, stated: History, unix: float, node_id: str) -> History:
        """Returns the node's history in our clock, with impossible times corrected."""
        if stated is not self._stated:
            self._stated, self._received_at, self._ours = stated, unix, None
        if self._ours is None:
            self._ours = stated.shifted(self.shift).bounded(self._received_at).recorded_by(node_id)
        return self._ours
