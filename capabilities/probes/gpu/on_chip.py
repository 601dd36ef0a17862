"""Detects GPUs of systems on chip, which are not on a PCI bus, by their Linux graphics drivers.

A device is identified by its driver, never by a device file. At most one GPU per vendor is counted, even if several
drivers serve it. The display controller is a separate device, whose driver can have a render node too.
"""

import re

from ..access.findings import DetectedGpu, Findings, readable
from ..access.machine import Facades, is_linux
from ..access.reader import NOT_FOR_THIS_DEVICE, ProbeFiles, Reader
from ..host.memory import machine_memory_mb
from .pci import DRM

# Beginning of a driver's name -> vendor of its GPUs.
MAKERS = (
    ("asahi", "apple"), ("msm", "qualcomm"), ("adreno", "qualcomm"), ("panfrost", "arm"), ("panthor", "arm"),
    ("lima", "arm"), ("mali", "arm"), ("v3d", "broadcom"), ("vc4", "broadcom"), ("etnaviv", "vivante"),
    ("powervr", "imagination"), ("pvr", "imagination"),
)  # fmt: skip
# Drivers with a render node but without a GPU to count: test devices, USB screens, and NVIDIA's chips, which the
# NVIDIA probe counts.
NO_GPUS = re.compile(r"vgem|vkms|evdi|udl|virtio|simple|tegra|drm$|gk20a|nvgpu|nouveau|host1x|amdgpu|RKNPU")
# Devices of drivers outside the kernel's graphics system: class directory -> maker.
OTHER_CLASSES = (("/sys/class/kgsl/kgsl-3d0", "qualcomm"), ("/sys/class/misc/mali0", "arm"))


def probe(reader: Reader, facades: Facades) -> Findings:
    """Detects GPUs of systems on chip."""
    findings = Findings("on_chip")
    if not is_linux(facades):
        return findings
    files = ProbeFiles(reader, findings)
    known: dict[str, str] = {}
    unknown: dict[str, str] = {}
    names = files.listing(DRM)
    findings.hidden_gpus = names is None and files.exists(DRM)
    for name in names or ():
        driver = _driver(files, name)
        maker = _maker(driver) if driver is not None else None
        if maker is not None:
            known.setdefault(maker, f"{DRM}/{name}")
        elif driver is not None and name.startswith("render"):
            unknown.setdefault(driver, f"{DRM}/{name}")
    for path, maker in OTHER_CLASSES:
        if files.exists(path):
            known.setdefault(maker, path)
    findings.gpus.extend(_gpu(files, maker, path) for maker, path in known.items())
    if not known:
        findings.gpus.extend(_gpu(files, None, path) for path in unknown.values())
    return findings


def _gpu(files: ProbeFiles, maker: str | None, path: str) -> DetectedGpu:
    name = _apple_name(files) if maker == "apple" else files.line(f"{path}/gpu_model", quiet=NOT_FOR_THIS_DEVICE)
    memory = machine_memory_mb(files)
    return DetectedGpu(vendor=maker, name=readable(name), shared_mb=memory, unified=True, integrated=True, source=path)


def _driver(files: ProbeFiles, name: str) -> str | None:
    """Returns the driver of a graphics device that is not on PCI or a similar bus; None for all others."""
    base = f"{DRM}/{name}/device"
    if re.fullmatch(r"(card|renderD)[0-9]+", name) is None or files.exists(f"{base}/vendor"):
        return None
    driver = files.link_name(f"{base}/driver")
    if driver is None:
        match = re.search(
            r"^DRIVER=(\S+)$", files.text(f"{base}/uevent", quiet=NOT_FOR_THIS_DEVICE) or "", re.MULTILINE
        )
        driver = match[1] if match is not None else None
    return driver if driver is not None and NO_GPUS.match(driver) is None else None


def _maker(driver: str) -> str | None:
    return next((maker for start, maker in MAKERS if driver.startswith(start)), None)


def _apple_name(files: ProbeFiles) -> str | None:
    words = (files.text("/proc/device-tree/compatible") or "").split("\0")
    chip = next((word.removeprefix("apple,") for word in words if re.fullmatch(r"apple,t[0-9]{4}", word)), None)
    return f"Apple {chip}" if chip is not None else None
