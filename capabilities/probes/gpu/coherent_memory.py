"""Finds the page cache in the memory of a GPU that Linux manages as a NUMA node, as on a GH200 or GB200.

The driver counts only that node's free pages as free memory. So files that Linux has cached there would look like the
memory of an unknown program, and keep an idle GPU busy.
"""

import re

from ..access.findings import DetectedGpu
from ..access.probe import ANY_ERROR, ProbeRun

_NODES = "/sys/devices/system/node"
# Matches the names of the GPUs that share a coherent link with a Grace CPU.
_COHERENT_NAME = re.compile(r"\bG[HB][23]00\b")
# The most by which the size of a GPU's NUMA node differs from the size that the driver reports, as a fraction.
_SIZE_TOLERANCE = 0.05


def is_coherent(gpu: DetectedGpu) -> bool:
    return bool(gpu.vram_mb and _COHERENT_NAME.search(gpu.name or ""))


def guess_memory_node(probe: ProbeRun, gpu: DetectedGpu) -> int | None:
    """Returns the one NUMA node that has the GPU's size and no CPUs, for a driver that does not name the node."""
    nodes = [int(name[4:]) for name in probe.list_dir(_NODES) or () if re.fullmatch(r"node[0-9]+", name)]
    size_mb = gpu.vram_mb or 0
    candidates = [
        node
        for node in nodes
        if not probe.read_line(f"{_NODES}/node{node}/cpulist", quiet=ANY_ERROR)
        and abs(_sum_of_lines_mb(probe, node, "MemTotal") - size_mb) <= _SIZE_TOLERANCE * size_mb
    ]
    return candidates[0] if len(candidates) == 1 else None


def free_mb_with_page_cache(probe: ProbeRun, gpu: DetectedGpu, free_mb: int | None) -> int | None:
    """Returns the GPU's free memory, given the driver's figure, with the cached files that Linux can drop."""
    if gpu.memory_node is None or free_mb is None:
        return free_mb
    return min(free_mb + _sum_of_lines_mb(probe, gpu.memory_node, r"(?:Active|Inactive)\(file\)"), gpu.memory_mb or 0)


def _sum_of_lines_mb(probe: ProbeRun, node: int, label_pattern: str) -> int:
    meminfo = probe.read_text(f"{_NODES}/node{node}/meminfo", quiet=ANY_ERROR) or ""
    return sum(map(int, re.findall(rf"\b{label_pattern}:\s+([0-9]{{1,15}}) kB", meminfo))) >> 10
