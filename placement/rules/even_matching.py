"""Decides, without trying sets of nodes, whether spread and anti-affinity can hold together.

Here a *zone* is a value of the spread label, and a *rack* is a value of the anti-affinity label. A rack can have nodes
in several zones, but only one of these nodes may be chosen. So a valid set is a bipartite matching of racks to zones.

The zone with the fewest nodes always gets the next rack, if necessary from a zone that can use another rack instead
(an augmenting path). This makes the smallest zone as large as possible, and so allows the other zones the most nodes.
If that order gives no valid set, no order does.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from ..nodes.domains import Value


class Zone(NamedTuple):
    """A value of the spread label. `size`: its nodes that are placed or chosen. `racks`: those of its candidates."""

    size: int
    racks: Sequence[Value]


def even_matching(
    zones: Mapping[Value, Zone], used_racks: Collection[Value], count: int, max_skew: int
) -> dict[Value, Value] | None:
    """Returns `count` more racks, each with the zone in which to take a node. Returns None if no valid set exists."""
    matching = _Matching(zones, used_racks)
    # The position decides between zones of equal size, because values of different types have no order.
    growing = [(zone.size, position, value) for position, (value, zone) in enumerate(zones.items())]
    heapq.heapify(growing)
    size_limit: int | None = None  # set by the first zone that cannot grow, which stays the smallest zone
    while len(matching.zone_of) < count:
        if not growing:
            return None
        size, position, value = heapq.heappop(growing)
        if size_limit is not None and size >= size_limit:
            return None
        if matching.add_rack_to(value):
            heapq.heappush(growing, (size + 1, position, value))
        elif size_limit is None:
            size_limit = size + max_skew
    return matching.zone_of


class _Matching:
    """Racks that are assigned to zones. An assigned rack can move to another zone, but never becomes free again."""

    def __init__(self, zones: Mapping[Value, Zone], used_racks: Collection[Value]) -> None:
        self._zones = zones
        self._used_racks = used_racks
        self._unseen_racks = {value: iter(zone.racks) for value, zone in zones.items()}
        """For each zone, the racks that `_free_rack` has not looked at yet."""
        self.zone_of: dict[Value, Value] = {}
        """The zone of each assigned rack."""

    def add_rack_to(self, zone: Value) -> bool:
        """Gives the zone one more rack, while the other zones keep as many as they have. Returns False if it cannot."""
        # A breadth-first search. For each zone reached, `gives` has the rack to give up and the zone that takes it.
        gives: dict[Value, tuple[Value, Value]] = {}
        reached = [zone]
        for taker in reached:
            rack = self._free_rack(taker)
            if rack is not None:
                self._move_racks(rack, taker, gives)
                return True
            for rack in self._zones[taker].racks:
                giver = self.zone_of.get(rack)
                if giver is not None and giver != zone and giver not in gives:
                    gives[giver] = rack, taker
                    reached.append(giver)
        return False

    def _free_rack(self, zone: Value) -> Value | None:
        for rack in self._unseen_racks[zone]:
            if rack not in self.zone_of and rack not in self._used_racks:
                return rack
        return None

    def _move_racks(self, free_rack: Value, zone: Value, gives: Mapping[Value, tuple[Value, Value]]) -> None:
        """Assigns the free rack to the zone. Then each zone on the path passes a rack to the zone before it."""
        self.zone_of[free_rack] = zone
        while zone in gives:
            rack, zone = gives[zone]
            self.zone_of[rack] = zone
