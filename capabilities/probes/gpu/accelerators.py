"""Detects accelerators other than GPUs by vendor and device class, and counts the GPUs on the PCI bus.

A device file proves nothing: NVIDIA's driver creates /dev/accel nodes too, and Google also makes network cards.
"""

import re

import attrs

from ...values.devices import DeviceGroup
from ..access.findings import Findings
from ..access.machine import Facades, is_linux
from ..access.reader import ProbeFiles, Reader
from .pci import ACCELERATOR_CLASS, COPROCESSOR_CLASS, DRM, gpu_devices, hexadecimal, pci_devices

ACCEL = "/sys/class/accel"
# The driver through which Windows shares its GPUs with WSL. Only the vendor's libraries can identify them.
WSL_DRIVER = "dxgkrnl"

GOOGLE = 0x1AE0
# Device numbers of Google's TPUs from the second generation on. Their device class varies.
TPUS = frozenset({0x0027, 0x0056, 0x005E, 0x0062, 0x0063, 0x006F, 0x0076})
# PCI device ids of Intel's FPGA cards, which have the same PCI class as Intel's NPUs.
NO_NPUS = frozenset({0x09C4, 0x09C5, 0x0B2B, 0x0B2C, 0x0B30, 0xBCBD, 0xBCC0, 0xBCC1, 0xBCCE})


@attrs.frozen
class Vendor:
    """A vendor of accelerators: its name, the kind of its devices, and their PCI device ids (`numbers`).

    If `numbers` is empty, devices are recognised by PCI class: accelerator or co-processor.
    """

    name: str
    kind: str
    numbers: frozenset[int] = frozenset()


MAKERS = {
    GOOGLE: Vendor("google", "tpu"),
    0x1AC1: Vendor("coral", "accelerator", frozenset({0x089A})),
    0x8086: Vendor("intel", "npu"),
    0x1022: Vendor("amd", "npu", frozenset({0x1502, 0x17F0, 0x17F1, 0x17F2})),
    0x1DA3: Vendor("habana", "accelerator"),
    0x19E5: Vendor("huawei", "npu"),
    0xCABC: Vendor("cambricon", "accelerator"),
    0x1E52: Vendor("tenstorrent", "accelerator"),
    0x1D95: Vendor("graphcore", "accelerator"),
    0x1ED2: Vendor("furiosa", "npu"),
    0x17CB: Vendor("qualcomm", "accelerator", frozenset({0xA080, 0xA100, 0xA110})),
    0x1D0F: Vendor("amazon", "accelerator", frozenset({0x7064, 0x7065, 0x7066, 0x7067, 0x7164, 0x7264, 0x7364})),
    0x1EFF: Vendor("rebellions", "npu"),
    0x1E60: Vendor("hailo", "npu"),
    0x10EE: Vendor("xilinx", "accelerator"),
    0x1DE0: Vendor("groq", "accelerator"),
    0x1E36: Vendor("enflame", "accelerator"),
    0x9999: Vendor("metax", "accelerator"),
    0x1D94: Vendor("hygon", "accelerator"),
    0x1D22: Vendor("kunlun", "accelerator"),
    0x1E3E: Vendor("iluvatar", "accelerator"),
    0x1F9D: Vendor("axelera", "npu"),
    0x1FE9: Vendor("memryx", "npu"),
}


# Drivers of on-chip NPUs, which have no PCI vendor id. RKNPU is Rockchip's own driver, which registers its NPU as a
# graphics (DRM) device.
ON_CHIP = {
    "rocket": Vendor("rockchip", "npu"), "ethosu": Vendor("arm", "npu"), "RKNPU": Vendor("rockchip", "npu"),
}  # fmt: skip


@attrs.frozen
class Accelerator:
    """One accelerator, and its NUMA node."""

    maker: Vendor
    numa: int | None


def probe(reader: Reader, facades: Facades) -> Findings:
    """Sets the labels `tpu_count`, `npu_count`, `accelerator_<vendor>`, `gpu_pci_count`, and devices of these kinds."""
    findings = Findings("accelerators")
    if not is_linux(facades):
        return findings
    files = ProbeFiles(reader, findings)
    gpus = gpu_devices(files)
    if gpus is not None:
        findings.label("gpu_pci_count", len(gpus), "/sys/bus/pci/devices")
        findings.hidden_gpus = any(device.driver == WSL_DRIVER for device in pci_devices(files) or ())
    on_bus = _on_bus(files)
    by_class = _by_class(files)
    if on_bus is None and by_class is None:
        return findings
    # /sys/class/accel lists PCI devices too. To avoid counting twice, use it only for vendors not found on the bus.
    makers = {item.maker for item in on_bus or ()}
    found = [*(on_bus or ()), *(item for item in by_class or () if item.maker not in makers)]
    for kind in ("tpu", "npu"):
        findings.label(f"{kind}_count", sum(item.maker.kind == kind for item in found), ACCEL)
    for maker in {item.maker for item in found}:
        findings.label(f"accelerator_{maker.name}", sum(item.maker == maker for item in found), "/sys/bus/pci/devices")
    findings.devices.extend(DeviceGroup(kind=item.maker.kind, vendor=item.maker.name, numa=item.numa) for item in found)
    return findings


def _on_bus(files: ProbeFiles) -> list[Accelerator] | None:
    devices = pci_devices(files)
    if devices is None:
        return None
    found: list[Accelerator] = []
    for device in devices:
        maker = _maker(device.vendor, device.kind, device.device)
        # Google's virtual machines use TPUs through vfio. For other vendors, vfio means that a guest has the device.
        if maker is not None and (device.vendor == GOOGLE or not device.passed_through):
            found.append(Accelerator(maker, device.numa))
    return found


def _by_class(files: ProbeFiles) -> list[Accelerator] | None:
    """Returns the accelerators in /sys/class/accel, and on-chip NPUs that register as graphics devices."""
    names = files.listing(ACCEL)
    found: list[Accelerator] = []
    for name in names or ():
        base = f"{ACCEL}/{name}/device"
        vendor = hexadecimal(files, f"{base}/vendor") if re.fullmatch(r"accel[0-9]+", name) else None
        maker = MAKERS.get(vendor) if vendor is not None else ON_CHIP.get(files.link_name(f"{base}/driver") or "")
        if maker is not None:
            found.append(Accelerator(maker, None))
    for name in files.listing(DRM) or ():
        maker = ON_CHIP.get(files.link_name(f"{DRM}/{name}/device/driver") or "") if name.startswith("render") else None
        if maker is not None:
            found.append(Accelerator(maker, None))
    return found if found or names is not None else None


def _maker(vendor: int, kind: int, number: int | None) -> Vendor | None:
    maker = MAKERS.get(vendor)
    if maker is None:
        return None
    if maker.numbers:
        return maker if number in maker.numbers else None
    if vendor == GOOGLE:
        # Google's network and storage controllers have other classes.
        return maker if number in TPUS or kind >> 16 in (ACCELERATOR_CLASS, 0x08, 0xFF) else None
    if maker.name == "intel" and number in NO_NPUS:
        return None
    # Intel's co-processors are for encryption and compression, so they do not count as accelerators.
    accepted = kind >> 16 == ACCELERATOR_CLASS or (kind >> 8 == COPROCESSOR_CLASS and maker.name != "intel")
    return maker if accepted else None
