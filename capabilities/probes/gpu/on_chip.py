"""Detects GPUs of systems on chip, which are not on a PCI bus, on Linux and macOS.

On Linux a device is identified by its driver, never by a device file. At most one GPU per vendor is counted, even if
several drivers serve it. The display controller is a separate device, whose driver can have a render node too.

`survey` and `gpu_check` run it as two probes, one for each system.
"""

import re

from ...values.devices import DeviceGroup
from ..access.findings import DetectedGpu, valid_name_or_none
from ..access.probe import SYSFS_UNAVAILABLE, ProbeRun
from ..host.memory import machine_memory_mb
from .pci import DRM

# Beginning of a driver's name -> vendor of its GPUs.
VENDORS = (
    ("asahi", "apple"), ("msm", "qualcomm"), ("adreno", "qualcomm"), ("panfrost", "arm"), ("panthor", "arm"),
    ("lima", "arm"), ("mali", "arm"), ("v3d", "broadcom"), ("vc4", "broadcom"), ("etnaviv", "vivante"),
    ("powervr", "imagination"), ("pvr", "imagination"),
)  # fmt: skip
# Drivers with a render node but without a GPU to count: test devices, USB screens, and NVIDIA's chips, which the
# NVIDIA probe counts.
NO_GPUS = re.compile(r"vgem|vkms|evdi|udl|virtio|simple|tegra|drm$|gk20a|nvgpu|nouveau|host1x|amdgpu|RKNPU")
# Up to this much memory, Metal allows two thirds of it by default; above, three quarters.
SMALL_MAC_MB = 32 * 1024
# Devices of drivers outside the kernel's graphics system: class directory -> vendor.
OTHER_CLASSES = (("/sys/class/kgsl/kgsl-3d0", "qualcomm"), ("/sys/class/misc/mali0", "arm"))


def detect(probe: ProbeRun) -> None:
    """Detects GPUs of systems on chip under Linux."""
    if not probe.on_linux:
        return
    known: dict[str, str] = {}
    unknown: dict[str, str] = {}
    names = probe.list_dir(DRM)
    probe.hidden_gpus = names is None and probe.exists(DRM)
    for name in names or ():
        driver = _platform_driver_name(probe, name)
        vendor = _vendor_of_driver(driver) if driver is not None else None
        if vendor is not None:
            known.setdefault(vendor, f"{DRM}/{name}")
        elif driver is not None and name.startswith("render"):
            unknown.setdefault(driver, f"{DRM}/{name}")
    for path, vendor in OTHER_CLASSES:
        if probe.exists(path):
            known.setdefault(vendor, path)
    probe.gpus.extend(_integrated_gpu(probe, vendor, path) for vendor, path in known.items())
    if not known:
        probe.gpus.extend(_integrated_gpu(probe, None, path, number) for number, path in enumerate(unknown.values()))


def detect_apple(probe: ProbeRun) -> None:
    """Detects the GPU and the neural engine of an Apple processor under macOS."""
    if probe.on_linux:
        return
    basics = probe.facades.other_system()
    if basics.get("apple_silicon") is not True:
        return
    name, memory, source = basics.get("cpu_model"), basics.get("ram_mb"), "sysctl hw.optional.arm64"
    gpu = DetectedGpu(vendor="apple", name=name if isinstance(name, str) else None, source=source)
    probe.gpus.append(gpu.on_chip(_metal_memory_mb(probe, memory) if type(memory) is int else None))
    probe.set_label("npu_count", 1, source)
    probe.set_label("accelerator_apple", 1, source)
    probe.devices.append(DeviceGroup(kind="npu", vendor="apple", unified=True))


def _metal_memory_mb(probe: ProbeRun, ram_mb: int) -> int:
    """Returns the part of a Mac's memory that its GPU may use. If Metal does not answer, takes its usual share."""
    usual = ram_mb * 2 // 3 if ram_mb <= SMALL_MAC_MB else ram_mb * 3 // 4
    return min(ram_mb, probe.facades.metal_memory_mb() or usual)


def _integrated_gpu(probe: ProbeRun, vendor: str | None, path: str, number: int = 0) -> DetectedGpu:
    name = _apple_chip_name(probe) if vendor == "apple" else probe.read_sysfs(f"{path}/gpu_model")
    return DetectedGpu(vendor=vendor, name=valid_name_or_none(name), source=path, number=number).on_chip(
        machine_memory_mb(probe)
    )


def _platform_driver_name(probe: ProbeRun, name: str) -> str | None:
    """Returns the driver of a graphics device that is not on PCI or a similar bus; None for all others."""
    base = f"{DRM}/{name}/device"
    if re.fullmatch(r"(card|renderD)[0-9]+", name) is None or probe.exists(f"{base}/vendor"):
        return None
    driver = probe.link_basename(f"{base}/driver")
    if driver is None:
        match = re.search(
            r"^DRIVER=(\S+)$", probe.read_text(f"{base}/uevent", quiet=SYSFS_UNAVAILABLE) or "", re.MULTILINE
        )
        driver = match[1] if match is not None else None
    return driver if driver is not None and NO_GPUS.match(driver) is None else None


def _vendor_of_driver(driver: str) -> str | None:
    return next((vendor for start, vendor in VENDORS if driver.startswith(start)), None)


def _apple_chip_name(probe: ProbeRun) -> str | None:
    words = (probe.read_text("/proc/device-tree/compatible") or "").split("\0")
    chip = next((word.removeprefix("apple,") for word in words if re.fullmatch(r"apple,t[0-9]{4}", word)), None)
    return f"Apple {chip}" if chip is not None else None
