"""Reads from sysfs whether the NVIDIA GPUs are suspended, as a laptop's GPU is while idle.

Any NVML call would wake a suspended GPU. The agent gets the power state through `gpu_check`, and does not query
suspended GPUs.
"""

from collections.abc import Sequence
from typing import NamedTuple

from ..access.findings import DetectedGpu
from ..access.probe import ProbeRun
from .pci import PCI


class GpuPowerState(NamedTuple):
    """The runtime power management state of the machine's discrete GPUs.

    `may_sleep`: the kernel suspends all these GPUs when they are idle.
    `is_asleep`: all these GPUs are suspended, or are being suspended.
    `pci_addresses`: the addresses of all devices on the PCI bus, so that the caller can notice a hotplug.
    """

    may_sleep: bool = False
    is_asleep: bool = False
    pci_addresses: tuple[str, ...] = ()


def power_state_from_sysfs(probe: ProbeRun, gpus: Sequence[DetectedGpu]) -> GpuPowerState:
    """Returns whether the discrete GPUs can be suspended, and whether they are.

    Only NVIDIA GPUs count as suspendable.
    """
    cards = [gpu for gpu in gpus if not gpu.integrated]

    def all_have(name: str, *values: str) -> bool:
        return all(probe.read_sysfs(f"{PCI}/{gpu.address}/power/{name}") in values for gpu in cards)

    if not cards or any(gpu.source != "NVML" for gpu in cards) or not all_have("control", "auto"):
        return GpuPowerState()
    return GpuPowerState(True, all_have("runtime_status", "suspended", "suspending"), tuple(probe.list_dir(PCI) or ()))
