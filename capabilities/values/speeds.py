"""The classes of speed by which `pack` and supervisors compare nodes."""

from __future__ import annotations

import enum


class NodeGpu(enum.StrEnum):
    """The best GPU of a node. A small APU and graphics are *small GPUs*."""

    FAST = enum.auto()
    SMALL_APU = enum.auto()
    GRAPHICS = enum.auto()


class SpeedClass(enum.IntEnum):
    """The hardware that work gets; more is faster."""

    CPU = 0
    OFFLOAD = 1
    SMALL_GPU = 2
    GPU = 3

    @classmethod
    def of(cls, way: str | None, gpu: NodeGpu | None) -> SpeedClass:
        """`way`: how the work's model runs on the node, and "cpu" for other work without a GPU."""
        if way in ("cpu", "offload"):
            return cls[way.upper()]
        return cls.SMALL_GPU if gpu in (NodeGpu.SMALL_APU, NodeGpu.GRAPHICS) else cls.GPU
