"""Detects accelerators other than GPUs by their PCI vendor and class, and counts the GPUs on the PCI bus.

A device file or a vendor id alone proves nothing: NVIDIA's driver creates /dev/accel nodes too, and Google also makes
network cards.

`survey` runs `detect_accelerators` as a probe.
"""

import re
from collections import Counter
from collections.abc import Iterator

import attrs

from ...values.devices import DeviceGroup
from ..access.probe import ProbeRun
from .pci import ACCELERATOR_CLASS, DRM, INTEL, PCI, PciDevice, pci_devices, pci_gpus, read_hex

ACCEL = "/sys/class/accel"
# The driver through which Windows shares its GPUs with WSL. Only the GPU vendor's libraries can identify these GPUs.
WSL_DRIVER = "dxgkrnl"

GOOGLE = 0x1AE0
# PCI device ids of Google's TPUs from the second generation on. The ids are listed because the PCI class of TPUs
# varies.
TPU_DEVICE_IDS = frozenset({0x0027, 0x0056, 0x005E, 0x0062, 0x0063, 0x006F, 0x0076})
# PCI device ids of Intel's FPGA cards, which have the same PCI class as Intel's NPUs.
INTEL_FPGAS = frozenset({0x09C4, 0x09C5, 0x0B2B, 0x0B2C, 0x0B30, 0xBCBD, 0xBCC0, 0xBCC1, 0xBCCE})


@attrs.frozen
class Vendor:
    """A vendor of accelerators: its name, the kind of its devices, and their PCI device ids (`device_ids`).

    If `device_ids` is empty, devices are recognised by PCI class: accelerator or co-processor.
    """

    name: str
    kind: str
    device_ids: frozenset[int] = frozenset()

    def to_device_group(self, numa: int | None = None) -> DeviceGroup:
        return DeviceGroup(kind=self.kind, vendor=self.name, numa=numa)


VENDORS = {
    GOOGLE: Vendor("google", "tpu"),
    0x1AC1: Vendor("coral", "accelerator", frozenset({0x089A})),
    INTEL: Vendor("intel", "npu"),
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
ON_CHIP_NPU_DRIVERS = {
    "rocket": Vendor("rockchip", "npu"), "ethosu": Vendor("arm", "npu"), "RKNPU": Vendor("rockchip", "npu"),
}  # fmt: skip


def detect_accelerators(probe: ProbeRun) -> None:
    """Detects TPUs, NPUs and other accelerators, and adds them to the probe's devices.

    Sets the labels `tpu_count`, `npu_count`, `accelerator_<vendor>` and `gpu_pci_count`.
    """
    if not probe.on_linux:
        return
    bus_devices = pci_devices(probe)
    gpus = pci_gpus(probe)
    if gpus is not None:
        probe.set_label("gpu_pci_count", len(gpus), PCI)
    probe.hidden_gpus = any(device.driver == WSL_DRIVER for device in bus_devices or ())
    for device in filter(_is_accelerator, bus_devices or ()):
        probe.devices.append(VENDORS[device.vendor].to_device_group(device.numa))
    # Add accelerators from the sysfs class directories. These list PCI devices too, so skip vendors found on the PCI
    # bus.
    vendors_on_bus = {device.vendor for device in probe.devices}
    for vendor in _vendors_from_sysfs_classes(probe):
        if vendor and vendor.name not in vendors_on_bus:
            probe.devices.append(vendor.to_device_group())
    # Set the counts only if a device was found, or the PCI bus or /sys/class/accel could be listed. Without a listing,
    # a count of 0 would be a guess.
    if probe.devices or bus_devices is not None or probe.list_dir(ACCEL) is not None:
        _set_accelerator_count_labels(probe)


def _set_accelerator_count_labels(probe: ProbeRun) -> None:
    for kind in ("tpu", "npu"):
        probe.set_label(f"{kind}_count", sum(device.kind == kind for device in probe.devices), ACCEL)
    for vendor, count in Counter(device.vendor for device in probe.devices).items():
        probe.set_label(f"accelerator_{vendor}", count, PCI)


def _is_accelerator(device: PciDevice) -> bool:
    """Returns True for a PCI device that is an accelerator of a known vendor, and that this system can use."""
    if device.vendor == GOOGLE:
        # Recognise a TPU by its id or PCI class; Google's network and storage controllers have other classes. A TPU
        # counts even if it is bound to vfio, because Google's virtual machines use TPUs through vfio.
        return device.device in TPU_DEVICE_IDS or device.base_class in (ACCELERATOR_CLASS, 0x08, 0xFF)
    if device.vendor not in VENDORS or device.is_passed_through:
        return False
    if device.vendor == INTEL:
        # Intel's co-processors are for encryption and compression, so they do not count as accelerators.
        return device.base_class == ACCELERATOR_CLASS and device.device not in INTEL_FPGAS
    device_ids = VENDORS[device.vendor].device_ids
    return device.device in device_ids if device_ids else device.has_compute_class


def _vendors_from_sysfs_classes(probe: ProbeRun) -> Iterator[Vendor | None]:
    """Yields the accelerator vendor of each device in /sys/class/accel and of each DRM render node.

    Yields None for a device that is not a known accelerator.
    """
    for name in probe.list_dir(ACCEL) or ():
        base = f"{ACCEL}/{name}/device"
        vendor = read_hex(probe, f"{base}/vendor") if re.fullmatch(r"accel[0-9]+", name) else None
        if vendor is not None:
            yield VENDORS.get(vendor)
        else:  # an on-chip NPU has no PCI vendor id, so recognise it by its driver
            yield ON_CHIP_NPU_DRIVERS.get(probe.link_basename(f"{base}/driver") or "")
    for name in probe.list_dir(DRM) or ():
        if name.startswith("render"):
            yield ON_CHIP_NPU_DRIVERS.get(probe.link_basename(f"{DRM}/{name}/device/driver") or "")
