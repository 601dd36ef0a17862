"""Tells from a node's record whether its GPUs are fast, a small APU, or graphics."""

from ..values.devices import GpuClass, gpu_class
from ..values.speeds import NodeGpu
from .record import NodeCapabilities

# An APU with fewer compute units is small. Those of laptops and desktops have up to 16, and a Strix Halo 32 or 40.
LARGE_APU_UNITS = 24


def node_gpu(have: NodeCapabilities | None) -> NodeGpu | None:
    if (classes := gpu_classes(have)) == {GpuClass.GRAPHICS}:
        return NodeGpu.GRAPHICS
    if has_small_apu(have):
        return NodeGpu.SMALL_APU
    return NodeGpu.FAST if classes else None


def gpu_classes(have: NodeCapabilities | None) -> set[GpuClass]:
    return set() if have is None else {gpu_class(group, have.labels) for group in have.devices if group.kind == "gpu"}


def has_small_apu(have: NodeCapabilities | None) -> bool:
    """Returns True if the node's GPU has so few compute units that it ranks after the other real GPUs."""
    units = None if have is None else have.get("gpu_compute_units")
    return type(units) is int and units < LARGE_APU_UNITS and GpuClass.CARD not in gpu_classes(have)
