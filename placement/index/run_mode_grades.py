"""Sorts the nodes of an index by the `Grade` of their best way for one load.

Nodes with equal GPUs in equal use have the same ways, so each such group is judged once, and only its main memory
splits it further. The index keeps the result, and later calls judge only the nodes that have changed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from functools import cache

from ..models.load import Load
from ..models.ways import Way, ways_of
from ..nodes.node_record import NodeRecord
from ..rules.need_score import Grade, grade_of
from ..rules.running import gpu_state
from .candidates import Candidates
from .index import Index


def graded(index: Index, candidates: Candidates, load: Load, among: int) -> Mapping[Grade, int]:
    """Returns the nodes of the bitset `among`, and maybe others, by their grade."""
    table = ways_of(load)

    def of_one(record: NodeRecord) -> Grade:
        state, member = gpu_state(record), candidates.members.get(index.slot_of[record.node_id])
        memory_mb = 0 if member is None else member.memory[0]
        way = next((way for way in table[state] if way.host_mb <= memory_mb), None)
        return grade_of(load, way, has_gpus=bool(state.usable))

    def of_many(mask: int) -> Mapping[Grade, int]:
        alike: dict[tuple[int, bool], tuple[tuple[Way, ...], int]] = {}
        for state, nodes in index.grouped(mask, "gpu_state", gpu_state).items():
            if among := nodes & mask:
                ways = table[state]
                key = id(ways), bool(state.usable)
                alike[key] = ways, (alike[key][1] | among if key in alike else among)
        grades: defaultdict[Grade, int] = defaultdict(int)
        with_memory = cache(candidates.at_least)
        for (_, has_gpus), (ways, nodes) in alike.items():
            left = nodes
            for way in (*ways, None):
                if fitting := left & with_memory(way.host_mb) if left and way is not None and way.host_mb else left:
                    grades[grade_of(load, way, has_gpus=has_gpus)] |= fitting
                    left ^= fitting
        return grades

    return index.grouped(among, (Grade, load), of_one, of_many)
