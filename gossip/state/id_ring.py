"""A sorted set of node ids, from which random members are drawn and the next one to probe is found.

`member_table` keeps the living members in one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from random import Random


def ids_after(ids: list[bytes], node_id: bytes) -> Iterator[bytes]:
    """Iterates once over the sorted `ids`, starting after `node_id` and wrapping around at the end."""
    first = bisect_right(ids, node_id)
    return (ids[position % len(ids)] for position in range(first, first + len(ids)))


class IdRing:
    """A sorted set of node ids.

    It is a sorted list: a look-up costs O(log N). A change moves at most 160 kB of references in a table of 20 000.
    """

    def __init__(self) -> None:
        self._ids: list[bytes] = []

    def __len__(self) -> int:
        return len(self._ids)

    def __contains__(self, node_id: bytes) -> bool:
        position = bisect_left(self._ids, node_id)
        return position < len(self._ids) and self._ids[position] == node_id

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._ids)

    def filter_contained(self, ids: Iterable[bytes]) -> list[bytes]:
        """Returns those of `ids` that are in the set, in their order."""
        return [node_id for node_id in ids if node_id in self]

    def add(self, node_id: bytes) -> None:
        if node_id not in self:
            insort(self._ids, node_id)

    def discard(self, node_id: bytes) -> None:
        if node_id in self:
            del self._ids[bisect_left(self._ids, node_id)]

    def sample(self, rng: Random, count: int) -> list[bytes]:
        """Returns up to `count` different ids, drawn at random."""
        return rng.sample(self._ids, min(count, len(self._ids)))

    def iter_after(self, node_id: bytes) -> Iterator[bytes]:
        """Iterates once over all ids, starting after `node_id` and wrapping around at the end."""
        return ids_after(self._ids, node_id)
