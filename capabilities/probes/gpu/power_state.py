"""Reads whether NVIDIA cards are suspended, as a laptop's is while nobody uses it. Any call of NVML would wake them.

`gpu_check` offers it to the agent, which then leaves them alone.
"""

from collections.abc import Sequence
from typing import NamedTuple

from ..access.findings import DetectedGpu
from ..access.probe import ProbeRun
from .pci import PCI


class GpuPowerState(NamedTuple):
    """`may_sleep`: the kernel suspends all cards when they are idle. `is_asleep`: it has. `pci_addresses`: the bus."""

    may_sleep: bool = False
    is_asleep: bool = False
    pci_addresses: tuple[str, ...] = ()


def power_state_from_sysfs(probe: ProbeRun, gpus: Sequence[DetectedGpu]) -> GpuPowerState:
    cards = [gpu for gpu in gpus if not gpu.integrated]

    def all_have(name: str, *values: str) -> bool:
        return all(probe.read_sysfs(f"{PCI}/{gpu.address}/power/{name}") in values for gpu in cards)

    if not cards or any(gpu.source != "NVML" for gpu in cards) or not all_have("control", "auto"):
        return GpuPowerState()
    return GpuPowerState(True, all_have("runtime_status", "suspended", "suspending"), tuple(probe.list_dir(PCI) or ()))
