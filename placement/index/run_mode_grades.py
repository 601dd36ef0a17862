"""Groups the nodes of an index by the `RunModeGrade` of their best run mode for one workload.

A run mode is how a workload runs: on one GPU, on several, in unified memory, offloaded, or on CPUs. Nodes with equal GPUs in equal use have the same run modes, so each such group is graded once, and only main memory splits it further. The index caches the result, and later calls grade only the nodes that have changed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from functools import cache

from ..models.load import Load
from ..models.ways import Way, run_mode_cache_for
from ..nodes.node_record import NodeRecord
from ..rules.need_score import RunModeGrade, grade_run_mode
from ..rules.running import gpu_state_of_node
from .candidates import CandidateIndex
from .index import Index


def masks_by_run_mode_grade(
    index: Index, candidates: CandidateIndex, load: Load, among: int
) -> Mapping[RunModeGrade, int]:
    """Returns the nodes of the bitset `among`, and maybe others, by their grade."""
    table = run_mode_cache_for(load)

    def of_one(record: NodeRecord) -> RunModeGrade:
        state, member = gpu_state_of_node(record), candidates.entries.get(index.slot_of[record.node_id])
        memory_mb = 0 if member is None else member.memory[0]
        way = next((way for way in table[state] if way.host_mb <= memory_mb), None)
        return grade_run_mode(load, way, has_gpus=bool(state.usable))

    def of_many(mask: int) -> Mapping[RunModeGrade, int]:
        alike: dict[tuple[int, bool], tuple[tuple[Way, ...], int]] = {}
        for state, nodes in index.group_cached(mask, "gpu_state", gpu_state_of_node).items():
            if among := nodes & mask:
                ways = table[state]
                key = id(ways), bool(state.usable)
                alike[key] = ways, (alike[key][1] | among if key in alike else among)
        grades: defaultdict[RunModeGrade, int] = defaultdict(int)
        with_memory = cache(candidates.mask_with_min_memory)
        for (_, has_gpus), (ways, nodes) in alike.items():
            left = nodes
            for way in (*ways, None):
                if fitting := left & with_memory(way.host_mb) if left and way is not None and way.host_mb else left:
                    grades[grade_run_mode(load, way, has_gpus=has_gpus)] |= fitting
                    left ^= fitting
        return grades

    return index.group_cached(among, (RunModeGrade, load), of_one, of_many)
