"""Detects NVIDIA GPUs through NVML, with a timeout, and reports NVML's failures.

Older Jetson boards have no NVML. Their integrated GPU is detected from the device tree.

`survey` and `gpu_check` run `detect_nvidia_gpus` as a probe.
"""

import contextlib
import re
import time
from collections.abc import Generator, Sequence

import attrs

from ..access.findings import DetectedGpu, Fault
from ..access.nvml import LIBRARY_NOT_FOUND, NvmlFault, nvml_call
from ..access.probe import ProbeRun
from ..access.timed_calls import run_in_thread
from ..host.memory import machine_memory_mb
from ..host.platform import container_kind
from .nvml_forks import forks_delayed
from .pci import NVIDIA, PCI, PciDevice, pci_devices
from .visible_devices import visible_gpu_indexes

# Timeout in seconds of an NVML session. A machine with more than 8 GPUs gets twice as long. Without persistence mode,
# opening NVML initialises each idle GPU, which takes 1 to 3 s. A hung driver delays the agent's start by this timeout.
NVML_SECONDS = 35.0
MAX_NVML_SECONDS = 2 * NVML_SECONDS
_MAX_GPUS_FOR_SHORT_TIMEOUT = 8
# The driver is labelled as slow if opening NVML takes at least this many seconds. In persistence mode, opening takes
# milliseconds.
_SLOW_SECONDS = 0.9

# The name of the kernel driver that NVML needs.
DRIVER = "nvidia"
# The environment variable that tells NVIDIA's container runtime which GPUs to give to a container.
CONTAINER_GPUS_VARIABLE = "NVIDIA_VISIBLE_DEVICES"
DRIVER_VERSION = "/proc/driver/nvidia/version"

# Maps a Tegra chip's id in the device tree's `compatible` property to the name and compute capability of its GPU.
TEGRA_CHIPS = {
    "tegra124": ("Tegra K1", 302),
    "tegra210": ("Tegra X1", 503),
    "tegra186": ("Tegra X2", 602),
    "tegra194": ("Xavier", 702),
    "tegra234": ("Orin", 807),
    "tegra264": ("Thor", 1100),
}
DEVICE_TREE_PATHS = ("/proc/device-tree", "/sys/firmware/devicetree/base")
# Pairs of a word in a Jetson board's model name and the board's Tegra chip. Used if the device tree's `compatible`
# property names no known chip.
JETSON_BOARDS = (
    ("Thor", "tegra264"), ("Orin", "tegra234"), ("Xavier", "tegra194"), ("TX2", "tegra186"), ("TX1", "tegra210"),
    ("Nano", "tegra210"), ("TK1", "tegra124"),
)  # fmt: skip
# This file exists on every Jetson board that runs NVIDIA's Linux distribution.
TEGRA_RELEASE = "/etc/nv_tegra_release"
# This directory exists while the nouveau driver is loaded. A Tegra GPU cannot compute under nouveau. If the directory
# is absent, the probe assumes NVIDIA's own nvgpu driver, under which the GPU can compute.
NOUVEAU = "/sys/module/nouveau"


def detect_nvidia_gpus(probe: ProbeRun) -> None:
    """Detects NVIDIA GPUs, and sets the labels specific to NVIDIA.

    Queries NVML in a thread, since the driver can hang.
    """
    # Give the NVML thread its own findings object, because a hung thread may still write to that object after the
    # timeout.
    nvml_probe = ProbeRun(probe.name, probe.reader, probe.facades)
    timeout_s = session_timeout(len(_gpus_bound_to_driver(probe)))
    outcome = run_in_thread("nvml", lambda: nvml_probe.run(_detect_with_nvml), timeout_s)
    if outcome.result is None:
        probe.warn("NVML", outcome.problem)
        probe.set_label("gpu_error", "nvml:timeout", "NVML")
        probe.record_gpu_fault(Fault.SILENT)
    else:
        probe.merge(outcome.result)
    # Fall back to the kernel's files for the facts that NVML did not provide.
    if "nvidia_driver" not in probe.labels:
        probe.set_label("nvidia_driver", _kernel_module_version(probe), DRIVER_VERSION)
    nvml_listed_gpus = bool(probe.gpus) or "gpu_failed_count" in probe.labels
    if not nvml_listed_gpus:
        _detect_without_nvml(probe)


def session_timeout(gpu_count: int) -> float:
    """Returns the timeout in seconds for an NVML session on a machine with `gpu_count` GPUs."""
    return NVML_SECONDS if gpu_count <= _MAX_GPUS_FOR_SHORT_TIMEOUT else MAX_NVML_SECONDS


def _kernel_module_version(probe: ProbeRun) -> str | None:
    """Returns the version of the loaded NVIDIA kernel module. Works even if no matching NVML library is installed."""
    match = re.search(r"Kernel Module(?:\s+for\s+\S+)?\s+([0-9]+(?:\.[0-9]+)+)", probe.read_text(DRIVER_VERSION) or "")
    return match[1] if match is not None else None


def _has_nvidia_pci_gpu(probe: ProbeRun) -> bool:
    """Returns True if the PCI bus has an NVIDIA GPU that is not passed through to a virtual machine."""
    devices = pci_devices(probe) or ()
    return any(device.vendor == NVIDIA and device.is_gpu and not device.is_passed_through for device in devices)


def _gpus_bound_to_driver(probe: ProbeRun) -> list[PciDevice]:
    """Returns the GPUs on the PCI bus that use NVIDIA's driver."""
    devices = pci_devices(probe) or ()
    return [device for device in devices if device.vendor == NVIDIA and device.is_gpu and device.driver == DRIVER]


def _report_missing_gpus(probe: ProbeRun, nvml_count: int | None, pci_gpus: Sequence[PciDevice]) -> None:
    """Reports GPUs that are on the PCI bus and missing in NVML. A failed GPU stays in the list of PCI devices.

    A container sees the whole bus but may use only some GPUs, so a container is checked only if it was given all GPUs.
    """
    in_container = container_kind(probe)[0] is not None
    if (
        probe.list_dir(PCI) is None
        or nvml_count is None
        or (in_container and probe.facades.environment(CONTAINER_GPUS_VARIABLE) != "all")
    ):
        return
    missing = max(0, len(pci_gpus) - nvml_count)
    probe.set_label("gpu_missing_count", missing, "NVML, /sys/bus/pci/devices")
    if missing:
        addresses = ", ".join(device.address for device in pci_gpus)
        probe.warn(
            "NVML", f"shows only {nvml_count} of the {len(pci_gpus)} GPUs that use the NVIDIA driver ({addresses})"
        )


def _detect_without_nvml(probe: ProbeRun) -> None:
    """Handles a machine where NVML found no GPU: detects a Jetson's GPU, or warns if the PCI bus has an NVIDIA GPU."""
    chip, source = _tegra_chip_id_and_source(probe)
    if source is not None and not probe.exists(NOUVEAU):
        name, compute = TEGRA_CHIPS.get(chip or "", (None, None))
        gpu = DetectedGpu(vendor="nvidia", name=name and f"NVIDIA {name}", compute=compute, source=source)
        is_allowed = bool(visible_gpu_indexes(probe.facades.environment("CUDA_VISIBLE_DEVICES"), [None]))
        probe.gpus.append(attrs.evolve(gpu.on_chip(machine_memory_mb(probe)), is_allowed=is_allowed))
        probe.labels.pop("gpu_error", None)
    elif "gpu_error" not in probe.labels and not probe.labels.get("gpu_missing_count") and _has_nvidia_pci_gpu(probe):
        probe.warn("NVML", "shows no GPU to this process, although the PCI bus has an NVIDIA GPU")


def _tegra_chip_id_and_source(probe: ProbeRun) -> tuple[str | None, str | None]:
    """Returns the id of the machine's Tegra chip, and the path of the file that shows the machine to be a Tegra.

    The id is None for an unidentified chip. Both values are None if the machine is not a Tegra.
    """
    for tree in DEVICE_TREE_PATHS:
        match = re.search(r"nvidia,(tegra[0-9]{3})", probe.read_text(f"{tree}/compatible") or "")
        if match is not None and match[1] in TEGRA_CHIPS:
            return match[1], f"{tree}/compatible"
        model = probe.read_text(f"{tree}/model") or ""
        if "Jetson" in model:
            return next((chip for word, chip in JETSON_BOARDS if word in model), None), f"{tree}/model"
    return None, TEGRA_RELEASE if probe.exists(TEGRA_RELEASE) else None


@contextlib.contextmanager
def open_nvml(probe: ProbeRun) -> Generator[None]:
    """Keeps NVML initialised during the block. Raises NvmlFault if the initialisation fails.

    NVML is shut down afterwards, because an open session would prevent driver updates.
    """
    with forks_delayed():
        nvml_call(probe.facades.nvml, "nvmlInit")
        try:
            yield
        finally:
            from .nvml_session import call_or_warn

            call_or_warn(probe, "nvmlShutdown")


def _detect_with_nvml(probe: ProbeRun) -> None:
    """Opens an NVML session, and adds the GPUs and NVIDIA's labels to the probe's findings. Records NVML's errors."""
    began = time.monotonic()
    try:
        with open_nvml(probe):
            if time.monotonic() - began >= _SLOW_SECONDS:
                probe.set_label("gpu_driver_slow", True, "NVML")
            from .nvml_session import detect_devices

            nvml_count = detect_devices(probe)
            pci_gpus = _gpus_bound_to_driver(probe)
            _report_missing_gpus(probe, nvml_count, pci_gpus)
            # If NVML lists fewer GPUs than the PCI bus, some are hidden from this process. A job may see them all, and
            # would then number the GPUs differently. So discard the CUDA indexes, which may be wrong for the job.
            if (nvml_count or 0) < len(pci_gpus):
                probe.gpus[:] = [attrs.evolve(gpu, cuda_number=None) for gpu in probe.gpus]
    except NvmlFault as fault:
        # A missing library is normal on a machine without an NVIDIA card.
        if fault.code != LIBRARY_NOT_FOUND or _has_nvidia_pci_gpu(probe):
            from .nvml_session import report_fault

            report_fault(probe, "nvmlInit", fault)
