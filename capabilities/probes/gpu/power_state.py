"""Reads whether NVIDIA cards are suspended, as a laptop's is while nobody uses it. Any call of NVML would wake them.

`gpu_check` offers it to the agent, which then leaves them alone.
"""

from collections.abc import Sequence
from typing import NamedTuple

from ..access.findings import DetectedGpu
from ..access.probe import ProbeRun
from .pci import PCI


class Power(NamedTuple):
    """`may_sleep`: the kernel suspends all cards when they are idle. `sleeps`: it has. `bus`: all PCI devices."""

    may_sleep: bool = False
    sleeps: bool = False
    bus: tuple[str, ...] = ()


def power_of(probe: ProbeRun, gpus: Sequence[DetectedGpu]) -> Power:
    cards = [gpu for gpu in gpus if not gpu.integrated]

    def all_have(name: str, *values: str) -> bool:
        return all(probe.attribute(f"{PCI}/{gpu.address}/power/{name}") in values for gpu in cards)

    if not cards or any(gpu.source != "NVML" for gpu in cards) or not all_have("control", "auto"):
        return Power()
    return Power(True, all_have("runtime_status", "suspended", "suspending"), tuple(probe.listing(PCI) or ()))
