"""`BackfillReservation`: chooses the nodes that hold back what becomes free for a wait group: where it starts soonest.

Reserving everywhere would leave GPUs idle on all nodes, and reserving nowhere would let small work starve large work.
The choice is judged again as claims end. Two rules make sure that moving does not starve the wait group either:

- It gives up its nodes only after the new ones, which reserve on trial, have confirmed the earlier start.
- Most starts are guesses, and a node with young jobs always looks good. So each move for a guess doubles the time for
  which the reservation must stay. In the end it stays longer than the jobs last.

Pure. `wait_group` uses it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ....placement.groups.parts import Part
from ....placement.groups.shape import GroupShape
from ...node.claims.tickets import Start

# Seconds by which a start must be earlier to be worth a move.
_MARGIN_SECONDS = 1.0
# Seconds that a reservation stays after its first move.
_FIRST_STAY_SECONDS = 1.0
# A guess counts as earlier if the remaining wait is shorter by this factor.
_GUESS_FACTOR = 2

Layout = Mapping[str, int]
"""Copies by node id."""


class Outlook(NamedTuple):
    """The `starts` that a node has named, by this agent's clock. `reserves`: the copies that it reserved then.

    `unused_s`: the seconds since the on-demand workers in the way had a request; infinity if the node has room.
    """

    part: Part
    starts: Sequence[Start]
    reserves: int
    unused_s: float = 0.0

    def start_of(self, copies: int) -> Start | None:
        return next((start for start in self.starts if start.copies >= copies), None)

    def room_at(self, time: float) -> Part:
        return self.part._replace(copies=max((start.copies for start in self.starts if start.at <= time), default=0))


class BackfillReservation:
    """The `layout` for which a wait group reserves, and another one on `trial`."""

    def __init__(self, shape: GroupShape) -> None:
        self._shape = shape
        self.layout: Layout = {}
        self.trial: Layout = {}
        self._stay = 0.0
        self._stay_until = 0.0

    def copies_on(self, node_id: str) -> int:
        return max(self.layout.get(node_id, 0), self.trial.get(node_id, 0))

    def served(self) -> None:
        """Lets the next waiter of the wait group choose freely."""
        self._stay = self._stay_until = 0.0

    def judge(self, outlooks: Mapping[str, Outlook], now: float) -> None:
        """Takes the next step towards the earliest start. `outlooks`: by node id, the better of equal nodes first."""
        start = _start_of(self.layout, outlooks)
        if start is None or not self._is_valid(outlooks):
            self.layout, self.trial = self._soonest(outlooks, now), {}
        elif not self.trial:
            soonest = self._soonest(outlooks, now)
            self.trial = soonest if self._is_earlier(_start_of(soonest, outlooks), start, now) else {}
        elif all(node not in outlooks or outlooks[node].reserves >= copies for node, copies in self.trial.items()):
            new = _start_of(self.trial, outlooks)
            if new is not None and self._is_earlier(new, start, now):
                self.layout = self.trial
                self._stay = (
                    self._stay if new.is_certain and start.is_certain else 2 * self._stay or _FIRST_STAY_SECONDS
                )
                self._stay_until = now + self._stay
            self.trial = {}

    def _is_valid(self, outlooks: Mapping[str, Outlook]) -> bool:
        """Returns False if a changed label has made the layout break a rule."""
        return self._shape.holds([outlooks[node].part._replace(copies=copies) for node, copies in self.layout.items()])

    def _is_earlier(self, new: Start | None, old: Start, now: float) -> bool:
        if new is None:
            return False
        if new.is_certain and old.is_certain:
            return max(now, new.at) + _MARGIN_SECONDS < old.at
        return now >= self._stay_until and _GUESS_FACTOR * max(0.0, new.at - now) + _MARGIN_SECONDS < old.at - now

    def _soonest(self, outlooks: Mapping[str, Outlook], now: float) -> Layout:
        """Among nodes that can make room at once, the one that evicts the least recently used workers is best."""
        order = sorted(outlooks, key=lambda node_id: (node_id not in self.layout, -outlooks[node_id].unused_s))
        nodes = [outlooks[node_id] for node_id in order]
        times = sorted({max(now, start.at) for node in nodes for start in node.starts})

        def has_room(time: float) -> bool:
            return self._shape.holds([node.room_at(time) for node in nodes])

        if (first := bisect_left(times, True, key=has_room)) == len(times):
            return {}
        parts = self._shape.lay_out([node.room_at(times[first]) for node in nodes], now)
        return {part.node.node_id: part.copies for part in parts}


def _start_of(layout: Layout, outlooks: Mapping[str, Outlook]) -> Start | None:
    """Returns when all nodes of a layout have room; None if one of them never will."""
    found = [outlooks[node].start_of(copies) if node in outlooks else None for node, copies in layout.items()]
    starts = [start for start in found if start is not None]
    if not starts or len(starts) < len(layout):
        return None
    return max(starts)._replace(is_certain=all(start.is_certain for start in starts))
