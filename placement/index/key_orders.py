"""Orders of nodes by a key: weighted rendezvous hashing over a set of slots, remembered.

Each node has a number for each key, made of both alone, and the nodes come in the order of their numbers (Thaler and
Ravishankar 1998). So agents that know the same nodes compute the same order. When a node leaves, only its keys move,
each to the next node in that key's order. A ring of hashes (Karger et al. 1997) would answer in log N steps instead of
N, but needs hundreds of points a node to be even, and a second ring for each requirement.

N steps are 0.7 ms for 1000 nodes. So an order is kept while no node comes, goes or gets another weight. Load and labels
change often, but they affect only the set of slots.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence

from ..rules.chance import rendezvous, word
from .indexed_node import IndexedNode
from .slots import Slots

# Limit of what all orders hold. Beyond it every order is dropped, and those in use are made again.
_MOST_BYTES = 1 << 20
# Of one order beside its slots: the dictionary's place, a tuple, two numbers and the head of the array.
_BYTES_EACH = 256


class KeyOrders:
    """A cache of orders, up to `_MOST_BYTES`. Any thread may ask."""

    def __init__(self) -> None:
        self._held: dict[tuple[int, int], Sequence[int]] = {}
        self._bytes = 0

    def slots(self, key: str, mask: int, rows: Slots[IndexedNode]) -> Sequence[int]:
        """Returns the slots of the mask, the home of the key first. `rows`: those of the current index."""
        number = word(key)
        held = self._held.get((number, mask))
        return self._ordered(number, mask, rows) if held is None else held

    def _ordered(self, number: int, mask: int, rows: Slots[IndexedNode]) -> Sequence[int]:
        found = [
            (-rendezvous(number, row.record.node_id, row.record.weight), row.record.node_id, row.load[-1])
            for row in rows.chosen(mask)
        ]
        order = array("I", [slot for _, _, slot in sorted(found)])
        size = _BYTES_EACH + len(order) * order.itemsize + mask.bit_length() // 8
        if self._bytes + size > _MOST_BYTES:
            self._held, self._bytes = {}, 0
        self._held[number, mask] = order
        self._bytes += size
        return order
