"""Orders of nodes by a key: weighted rendezvous hashing over a set of slots, with a cache.

The nodes are sorted by a number that depends only on the key, the node's id and the node's weight (Thaler and
Ravishankar 1998). So agents that know the same nodes compute the same order. When a node leaves, only its keys move,
each to the next node in that key's order. A ring of hashes (Karger et al. 1997) would answer in log N steps instead of
N, but needs hundreds of points per node for an even distribution, and a second ring for each requirement.

An order of 1000 nodes takes 0.7 ms. So it is cached until a node joins, leaves or changes its weight. Load and labels
change often, but they affect only the set of slots.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence

from ..rules.chance import rendezvous, word
from .indexed_node import IndexedNode
from .slots import Slots

# Limit of the cache in bytes, because callers can send any number of keys. A full cache is cleared.
_MOST_BYTES = 1 << 20
# Overhead of one cached order in bytes: the dictionary entry, a tuple, two numbers and the array's header.
_BYTES_EACH = 256


class KeyOrders:
    """A cache of orders, up to `_MOST_BYTES`. It can be used from any thread."""

    def __init__(self) -> None:
        self._held: dict[tuple[int, int], Sequence[int]] = {}
        self._bytes = 0

    def slots(self, key: str, mask: int, indexed_nodes: Slots[IndexedNode]) -> Sequence[int]:
        """Returns the slots in `mask` in rendezvous-hash order for `key`. `indexed_nodes` must be up to date."""
        number = word(key)
        held = self._held.get((number, mask))
        return self._ordered(number, mask, indexed_nodes) if held is None else held

    def _ordered(self, number: int, mask: int, indexed_nodes: Slots[IndexedNode]) -> Sequence[int]:
        found = [
            (-rendezvous(number, node.record.node_id, node.record.weight), node.record.node_id, node.load[-1])
            for node in indexed_nodes.chosen(mask)
        ]
        order = array("I", [slot for _, _, slot in sorted(found)])
        size = _BYTES_EACH + len(order) * order.itemsize + mask.bit_length() // 8
        if self._bytes + size > _MOST_BYTES:
            self._held, self._bytes = {}, 0
        self._held[number, mask] = order
        self._bytes += size
        return order
