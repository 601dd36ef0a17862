"""Detects integrated and discrete Intel GPUs, with their memory if the driver reports it.

`survey` and `gpu_check` run `detect_intel_gpus` as a probe.
"""

import re

import attrs

from ..access.findings import DetectedGpu, valid_name_or_none
from ..access.probe import ProbeRun
from ..access.reader import MIB
from ..host.memory import machine_memory_mb
from .pci import DRM, INTEL, PCI, PciDevice, pci_gpus, product_name
from .visible_devices import is_gpu_in_affinity_mask

DRIVERS = frozenset({"i915", "xe"})

# Intel's integrated GPU always has the PCI address 00:02.0. Its virtual functions have higher function numbers.
PROCESSOR_GRAPHICS = re.compile(r"[0-9a-f]{4}:00:02\.[0-7]")


def detect_intel_gpus(probe: ProbeRun) -> None:
    """Detects Intel GPUs, and sets `gpu_intel_count`."""
    if not probe.on_linux:
        return
    devices = pci_gpus(probe)
    gpus = [
        _gpu_from_pci_device(probe, device)
        for device in devices or ()
        if device.vendor == INTEL and device.driver in DRIVERS
    ]
    mask = probe.facades.environment("ZE_AFFINITY_MASK")
    # Number the GPUs as Intel's Level Zero runtime does: discrete GPUs by PCI address, then the integrated GPU.
    for number, gpu in enumerate(sorted(gpus, key=lambda gpu: (gpu.integrated, gpu.card))):
        probe.gpus.append(attrs.evolve(gpu, number=number, is_allowed=is_gpu_in_affinity_mask(mask, number)))
    if devices is not None:
        probe.set_label("gpu_intel_count", len(probe.gpus), PCI)


def _gpu_from_pci_device(probe: ProbeRun, device: PciDevice) -> DetectedGpu:
    name = valid_name_or_none(product_name(probe, device))
    gpu = DetectedGpu(vendor="intel", name=name, numa=device.numa, source=device.path, address=device.address)
    if PROCESSOR_GRAPHICS.fullmatch(device.address):
        return gpu.on_chip(machine_memory_mb(probe))
    return gpu.on_card(_card_memory_mb(probe, device))


def _card_memory_mb(probe: ProbeRun, device: PciDevice) -> int | None:
    """Returns the memory of a discrete GPU in MiB, or None if the driver does not report it."""
    names = probe.list_dir(f"{device.path}/drm") or [
        name for name in probe.list_dir(DRM) or () if probe.link_basename(f"{DRM}/{name}/device") == device.address
    ]
    for name in names:
        if re.fullmatch(r"card[0-9]+", name):
            size = probe.read_sysfs_int(f"{DRM}/{name}/lmem_total_bytes")
            if size is not None and 0 < size < 2**60:
                return size // MIB
    return None
