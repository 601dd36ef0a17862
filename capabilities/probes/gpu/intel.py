"""Detects Intel GPUs: processor graphics, and cards, with their memory where the driver reports it."""

import re

from ..access.findings import DetectedGpu, Findings, readable
from ..access.machine import Facades, is_linux
from ..access.reader import MIB, NOT_FOR_THIS_DEVICE, ProbeFiles, Reader
from ..host.memory import machine_memory_mb
from .pci import DRM, INTEL, PciDevice, gpu_devices, product_name

DRIVERS = frozenset({"i915", "xe"})

# Processor graphics always have this PCI address. Their virtual functions have a higher function number.
PROCESSOR_GRAPHICS = re.compile(r"[0-9a-f]{4}:00:02\.[0-7]")


def probe(reader: Reader, facades: Facades) -> Findings:
    """Detects Intel GPUs, and sets `gpu_intel_count`."""
    findings = Findings("intel")
    if not is_linux(facades):
        return findings
    files = ProbeFiles(reader, findings)
    devices = gpu_devices(files)
    for device in devices or ():
        if device.vendor == INTEL and device.driver in DRIVERS:
            findings.gpus.append(_gpu(files, device))
    if devices is not None:
        findings.label("gpu_intel_count", len(findings.gpus), "/sys/bus/pci/devices")
    return findings


def _gpu(files: ProbeFiles, device: PciDevice) -> DetectedGpu:
    integrated = PROCESSOR_GRAPHICS.fullmatch(device.address) is not None
    memory = None if integrated else _card_memory_mb(files, device)
    return DetectedGpu(
        vendor="intel",
        name=readable(product_name(files, device)),
        vram_mb=memory,
        shared_mb=machine_memory_mb(files) if integrated else None,
        numa=device.numa,
        unified=integrated,
        integrated=integrated,
        source=device.path,
    )


def _card_memory_mb(files: ProbeFiles, device: PciDevice) -> int | None:
    """Returns the memory of a card, which only some drivers report."""
    names = files.listing(f"{device.path}/drm") or [
        name for name in files.listing(DRM) or () if files.link_name(f"{DRM}/{name}/device") == device.address
    ]
    for name in names:
        if re.fullmatch(r"card[0-9]+", name):
            size = files.integer(f"{DRM}/{name}/lmem_total_bytes", quiet=NOT_FOR_THIS_DEVICE)
            if size is not None and 0 < size < 2**60:
                return size // MIB
    return None
