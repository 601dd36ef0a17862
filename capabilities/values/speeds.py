"""Defines the coarse speed classes by which the placement strategy `pack` and supervisors compare nodes."""

from __future__ import annotations

import enum


class NodeGpu(enum.StrEnum):
    """The class of a node's best GPU.

    `SMALL_APU` is a processor's integrated GPU with few compute units, and `GRAPHICS` is a GPU that is only meant for a
    display. Both are called *small GPUs*.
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

        `run_mode` says how the workload's model runs on the node. Pass "cpu" for a workload that has no model and uses
        no GPU.
        """
        if run_mode in ("cpu", "offload"):
            return cls[run_mode.upper()]
        return cls.SMALL_GPU if gpu in (NodeGpu.SMALL_APU, NodeGpu.GRAPHICS) else cls.GPU
