"""Detects the GPUs of systems on a chip (SoCs), which are not on a PCI bus, on Linux and macOS.

On Linux a device is identified by its driver, never by a device file. At most one GPU per vendor is counted, even if
several drivers serve it: the display controller is a separate device, whose driver can have a render node too.

`survey` and `gpu_check` run `detect_system_on_chip_gpu` (Linux) and `detect_apple` (macOS) as probes.
"""

import re

from ...values.devices import DeviceGroup
from ..access.findings import DetectedGpu, valid_name_or_none
from ..access.probe import SYSFS_UNAVAILABLE, ProbeRun
from ..host.memory import machine_memory_mb
from .pci import DRM

# Pairs of a prefix of a driver's name and the vendor of that driver's GPUs.
VENDORS = (
    ("asahi", "apple"), ("msm", "qualcomm"), ("adreno", "qualcomm"), ("panfrost", "arm"), ("panthor", "arm"),
    ("lima", "arm"), ("mali", "arm"), ("v3d", "broadcom"), ("vc4", "broadcom"), ("etnaviv", "vivante"),
    ("powervr", "imagination"), ("pvr", "imagination"),
)  # fmt: skip
# Matches the drivers whose render nodes this probe ignores, such as test devices, USB screens, and NVIDIA's chips. The
# NVIDIA probe counts NVIDIA's chips.
IGNORED_DRIVERS = re.compile(r"vgem|vkms|evdi|udl|virtio|simple|tegra|drm$|gk20a|nvgpu|nouveau|host1x|amdgpu|RKNPU")
# On a Mac with at most this many MiB of RAM, Metal lets the GPU use two thirds of the RAM by default. On a larger Mac,
# the share is three quarters.
SMALL_MAC_MB = 32 * 1024
# Pairs of a sysfs directory and a vendor, for GPUs whose drivers do not use the kernel's graphics subsystem (DRM).
NON_DRM_GPUS = (("/sys/class/kgsl/kgsl-3d0", "qualcomm"), ("/sys/class/misc/mali0", "arm"))


def detect_system_on_chip_gpu(probe: ProbeRun) -> None:
    """Detects the GPU of a system on a chip under Linux, by the names of the graphics drivers.

    Adds one GPU for each recognised vendor. If no vendor is recognised, adds one GPU for each unknown driver that has a
    render node.
    """
    if not probe.on_linux:
        return
    path_by_vendor: dict[str, str] = {}
    path_by_unknown_driver: dict[str, str] = {}
    drm_entries = probe.list_dir(DRM)
    # If /sys/class/drm exists but cannot be listed, the machine may have GPUs that this probe cannot see.
    probe.hidden_gpus = drm_entries is None and probe.exists(DRM)
    for name in drm_entries or ():
        driver = _platform_driver_name(probe, name)
        if driver is None:
            continue
        vendor = _vendor_of_driver(driver)
        if vendor is not None:
            path_by_vendor.setdefault(vendor, f"{DRM}/{name}")
        elif name.startswith("render"):
            path_by_unknown_driver.setdefault(driver, f"{DRM}/{name}")
    for path, vendor in NON_DRM_GPUS:
        if probe.exists(path):
            path_by_vendor.setdefault(vendor, path)

    for vendor, path in path_by_vendor.items():
        probe.gpus.append(_build_integrated_gpu(probe, vendor, path))
    if not path_by_vendor:
        for number, path in enumerate(path_by_unknown_driver.values()):
            probe.gpus.append(_build_integrated_gpu(probe, None, path, number))


def detect_apple(probe: ProbeRun) -> None:
    """Detects the GPU and the neural engine of an Apple processor under macOS."""
    if probe.on_linux:
        return
    facts = probe.facades.other_system()
    if facts.get("apple_silicon") is not True:
        return
    source = "sysctl hw.optional.arm64"
    chip_name = facts.get("cpu_model")
    ram_mb = facts.get("ram_mb")
    gpu = DetectedGpu(vendor="apple", name=chip_name if isinstance(chip_name, str) else None, source=source)
    shared_mb = _metal_memory_mb(probe, ram_mb) if type(ram_mb) is int else None
    probe.gpus.append(gpu.on_chip(shared_mb))
    # Report the neural engine as one NPU.
    probe.set_label("npu_count", 1, source)
    probe.set_label("accelerator_apple", 1, source)
    probe.devices.append(DeviceGroup(kind="npu", vendor="apple", unified=True))


def _metal_memory_mb(probe: ProbeRun, ram_mb: int) -> int:
    """Returns how many MiB of a Mac's RAM the GPU may use. Assumes Metal's default share if Metal reports no limit."""
    usual = ram_mb * 2 // 3 if ram_mb <= SMALL_MAC_MB else ram_mb * 3 // 4
    return min(ram_mb, probe.facades.metal_memory_mb() or usual)


def _build_integrated_gpu(probe: ProbeRun, vendor: str | None, path: str, number: int = 0) -> DetectedGpu:
    name = _apple_chip_name(probe) if vendor == "apple" else probe.read_sysfs(f"{path}/gpu_model")
    return DetectedGpu(vendor=vendor, name=valid_name_or_none(name), source=path, number=number).on_chip(
        machine_memory_mb(probe)
    )


def _platform_driver_name(probe: ProbeRun, name: str) -> str | None:
    """Returns the driver's name for the entry `name` of /sys/class/drm.

    Returns None for a device on PCI or a similar bus, for an entry that is not a device, and for an ignored driver.
    """
    base = f"{DRM}/{name}/device"
    if re.fullmatch(r"(card|renderD)[0-9]+", name) is None or probe.exists(f"{base}/vendor"):
        return None
    driver = probe.link_basename(f"{base}/driver")
    if driver is None:
        match = re.search(
            r"^DRIVER=(\S+)$", probe.read_text(f"{base}/uevent", quiet=SYSFS_UNAVAILABLE) or "", re.MULTILINE
        )
        driver = match[1] if match is not None else None
    return driver if driver is not None and IGNORED_DRIVERS.match(driver) is None else None


def _vendor_of_driver(driver: str) -> str | None:
    return next((vendor for prefix, vendor in VENDORS if driver.startswith(prefix)), None)


def _apple_chip_name(probe: ProbeRun) -> str | None:
    words = (probe.read_text("/proc/device-tree/compatible") or "").split("\0")
    chip = next((word.removeprefix("apple,") for word in words if re.fullmatch(r"apple,t[0-9]{4}", word)), None)
    return f"Apple {chip}" if chip is not None else None
