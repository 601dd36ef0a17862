"""Defines rough speed classes, from CPU only to a fast GPU, for comparing the nodes on which a workload could run."""

from __future__ import annotations

import enum


class NodeGpu(enum.StrEnum):
    """The class of a node's best GPU.

    `SMALL_APU`: a GPU that is integrated into the processor and has few compute units.
    `GRAPHICS`: a GPU that is only meant to drive a display.
    `FAST`: any other GPU.
    """

    FAST = enum.auto()
    SMALL_APU = enum.auto()
    GRAPHICS = enum.auto()


class SpeedClass(enum.IntEnum):
    """The kind of hardware that a workload runs on. A higher value means faster hardware."""

    CPU = 0
    OFFLOAD = 1
    SMALL_GPU = 2
    GPU = 3

    @classmethod
    def from_run_mode(cls, run_mode: str | None, gpu: NodeGpu | None) -> SpeedClass:
        """Returns the speed class of a workload on a node whose best GPU is `gpu`.

        `run_mode` is "cpu" if the workload uses no GPU, and "offload" if only a part of its model fits on the GPU. Any
        other value means that it runs on the GPU.
        """
        if run_mode in ("cpu", "offload"):
            return cls[run_mode.upper()]
        return cls.SMALL_GPU if gpu in (NodeGpu.SMALL_APU, NodeGpu.GRAPHICS) else cls.GPU
