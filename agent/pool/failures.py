"""Remembers the slots that have failed on one member, and judges whether the slot or the member is to blame."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from .listing import PoolListing
from .plan import PoolPlan
from .shares import avoided_by
from .timers import Timers

# After a failure, a member avoids the slot for a time that doubles between these limits.
_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS = 1.0, 30.0
# A member that is to blame is on probation for this many times as long. It then takes only the slots that nobody else
# can, and no healthy slot moves to it.
_PROBATION_FACTOR = 10
# Seconds without a failure after which a backoff starts again at its minimum.
_FORGIVE_SECONDS = 2 * _PROBATION_FACTOR * _MAX_BACKOFF_SECONDS


class _Backoff(NamedTuple):
    """The pause after a series of failures."""

    seconds: float = 0.0
    failed_at: float = -math.inf

    def after_failure(self, now: float) -> _Backoff:
        since_s = now - self.failed_at
        # Slots that fail together count once.
        if since_s < self.seconds:
            return self
        doubled_s = 2 * self.seconds if since_s < _FORGIVE_SECONDS else _MIN_BACKOFF_SECONDS
        return _Backoff(min(doubled_s, _MAX_BACKOFF_SECONDS), now)


@dataclass
class _FailedSlot:
    backoff: _Backoff
    blames_member: bool = False
    fails_elsewhere: bool = False


class SlotFailures:
    """The recent failures of the member `instance`."""

    def __init__(self, instance: str) -> None:
        self._instance = instance
        self._backoff = _Backoff()
        """Counts the failures of all slots, so that a member that can host none is tried ever more seldom."""
        self._slots: dict[int, _FailedSlot] = {}

    def record(self, now: float, index: int, *, blames_member: bool) -> None:
        """Records a failure. `blames_member` says that the slot has moved here healthy, or that the node refuses it."""
        self._slots = {i: slot for i, slot in self._slots.items() if now - slot.backoff.failed_at < _FORGIVE_SECONDS}
        slot = self._slots.setdefault(index, _FailedSlot(_Backoff()))
        slot.backoff, slot.blames_member = slot.backoff.after_failure(now), blames_member
        self._backoff = self._backoff.after_failure(now)

    def find_avoided(self, timers: Timers) -> list[int]:
        """Returns the slots that this member does not take now, in ascending order."""
        backoffs = sorted((index, slot.backoff) for index, slot in self._slots.items())
        return [index for index, backoff in backoffs if not timers.has_passed(backoff.failed_at, backoff.seconds)]

    def judge_probation(self, timers: Timers, listing: PoolListing, plan: PoolPlan) -> bool:
        """Returns True if this member is to blame for a recent failure.

        That is presumed while another member has the slot, until the slot has failed on another member too.
        """
        probation_s = _PROBATION_FACTOR * self._backoff.seconds
        recent = {i: s for i, s in self._slots.items() if not timers.has_passed(s.backoff.failed_at, probation_s)}
        if not recent:
            return False
        for member in listing.members.values():
            if member.instance != self._instance:
                for index in avoided_by(member) & recent.keys():
                    recent[index].fails_elsewhere = True

        def is_elsewhere(index: int) -> bool:
            member = listing.best[index].member if index in listing.best else plan.takers.get(index)
            return member not in (None, self._instance)

        return listing.has_old_member or any(
            slot.blames_member or (is_elsewhere(index) and not slot.fails_elsewhere) for index, slot in recent.items()
        )
