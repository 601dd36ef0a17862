"""Tells from a node's record whether its GPUs are fast, a small APU, or graphics."""

from ..values.devices import GpuClass, classify_gpu
from ..values.speeds import NodeGpu
from .record import NodeCapabilities

# An APU with fewer compute units is small. Those of laptops and desktops have up to 16, and a Strix Halo 32 or 40.
LARGE_APU_UNITS = 24


def best_gpu_class(record: NodeCapabilities | None) -> NodeGpu | None:
    if (classes := gpu_classes(record)) == {GpuClass.GRAPHICS}:
        return NodeGpu.GRAPHICS
    if has_small_apu(record):
        return NodeGpu.SMALL_APU
    return NodeGpu.FAST if classes else None


def gpu_classes(record: NodeCapabilities | None) -> set[GpuClass]:
    return (
        set()
        if record is None
        else {classify_gpu(group, record.labels) for group in record.devices if group.kind == "gpu"}
    )


def has_small_apu(record: NodeCapabilities | None) -> bool:
    """Returns True if the node's GPU has so few compute units that it ranks after the other real GPUs."""
    units = None if record is None else record.get("gpu_compute_units")
    return type(units) is int and units < LARGE_APU_UNITS and GpuClass.CARD not in gpu_classes(record)
