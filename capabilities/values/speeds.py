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
    def from_run_mode(cls, run_mode: str | None, gpu: NodeGpu | None) -> SpeedClass:
        """`run_mode`: how the work's model runs on the node, and "cpu" for other work without a GPU."""
        if run_mode in ("cpu", "offload"):
            return cls[run_mode.upper()]
        return cls.SMALL_GPU if gpu in (NodeGpu.SMALL_APU, NodeGpu.GRAPHICS) else cls.GPU
