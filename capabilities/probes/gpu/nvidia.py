"""Detects NVIDIA GPUs by NVML, with a deadline, or reports its failure.

Older Jetson boards have no NVML. Their integrated GPU is detected by the device tree.

`survey` and `gpu_check` run it as a probe.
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
from .visible_devices import visible_indexes

# Timeout in seconds of an NVML session with up to `_USUAL_CARDS`, and with any number. Without persistence mode,
# opening NVML starts each idle card, which takes 1 to 3 s. A hung driver delays the agent's start by this timeout.
NVML_SECONDS = 35.0
MAX_NVML_SECONDS = 2 * NVML_SECONDS
_USUAL_CARDS = 8
# Seconds to open NVML from which a driver is slow. With persistence mode it takes milliseconds.
_SLOW_SECONDS = 0.9

# The driver that NVML needs.
DRIVER = "nvidia"
# The variable that gives GPUs to a container.
CONTAINER_GPUS = "NVIDIA_VISIBLE_DEVICES"
DRIVER_VERSION = "/proc/driver/nvidia/version"

# Tegra chip in the device tree's `compatible` -> name and compute capability of its GPU.
CHIPS = {
    "tegra124": ("Tegra K1", 302),
    "tegra210": ("Tegra X1", 503),
    "tegra186": ("Tegra X2", 602),
    "tegra194": ("Xavier", 702),
    "tegra234": ("Orin", 807),
    "tegra264": ("Thor", 1100),
}
TREES = ("/proc/device-tree", "/sys/firmware/devicetree/base")
# Word in the name of the board -> chip. Used if `compatible` cannot be read.
BOARDS = (
    ("Thor", "tegra264"), ("Orin", "tegra234"), ("Xavier", "tegra194"), ("TX2", "tegra186"), ("TX1", "tegra210"),
    ("Nano", "tegra210"), ("TK1", "tegra124"),
)  # fmt: skip
# A file that NVIDIA's system for Jetson boards always has.
TEGRA_RELEASE = "/etc/nv_tegra_release"
# The nouveau driver cannot compute on these chips; nvgpu can. Without nouveau, nvgpu is assumed.
NOUVEAU = "/sys/module/nouveau"


def detect(probe: ProbeRun) -> None:
    """Detects NVIDIA GPUs, and sets the labels specific to NVIDIA."""
    # The session has separate findings, because a thread that hangs may write them later.
    own = ProbeRun(probe.name, probe.reader, probe.facades)
    outcome = run_in_thread(
        "nvml", lambda: own.run(_detect_with_nvml), session_timeout(len(_gpus_bound_to_driver(probe)))
    )
    if outcome.result is None:
        probe.warn("NVML", outcome.problem)
        probe.set_label("gpu_error", "nvml:timeout", "NVML")
        probe.record_gpu_fault(Fault.SILENT)
    else:
        probe.merge(outcome.result)
    if "nvidia_driver" not in probe.labels:
        probe.set_label("nvidia_driver", _kernel_module_version(probe), DRIVER_VERSION)
    if not probe.gpus and "gpu_failed_count" not in probe.labels:
        _detect_without_nvml(probe)


def session_timeout(gpu_count: int) -> float:
    """Returns the timeout of a session on a machine with so many cards."""
    return NVML_SECONDS if gpu_count <= _USUAL_CARDS else MAX_NVML_SECONDS


def _kernel_module_version(probe: ProbeRun) -> str | None:
    """Returns the version of the loaded kernel module, even without a matching library."""
    match = re.search(r"Kernel Module(?:\s+for\s+\S+)?\s+([0-9]+(?:\.[0-9]+)+)", probe.read_text(DRIVER_VERSION) or "")
    return match[1] if match is not None else None


def _has_nvidia_pci_gpu(probe: ProbeRun) -> bool:
    """Returns True if the PCI bus has an NVIDIA GPU that is not passed to a guest."""
    devices = pci_devices(probe) or ()
    return any(device.vendor == NVIDIA and device.is_gpu and not device.is_passed_through for device in devices)


def _gpus_bound_to_driver(probe: ProbeRun) -> list[PciDevice]:
    """Returns the GPUs on the PCI bus that use NVIDIA's driver."""
    devices = pci_devices(probe) or ()
    return [device for device in devices if device.vendor == NVIDIA and device.is_gpu and device.driver == DRIVER]


def _report_missing_gpus(probe: ProbeRun, shown: int | None, bound: Sequence[PciDevice]) -> None:
    """Reports GPUs that are on the PCI bus and missing in NVML. A failed GPU stays in the list of PCI devices.

    A container sees the whole bus but may use only some GPUs, so a container is checked only if it was given all GPUs.
    """
    inside = container_kind(probe)[0] is not None
    if probe.list_dir(PCI) is None or shown is None or (inside and probe.facades.environment(CONTAINER_GPUS) != "all"):
        return
    missing = max(0, len(bound) - shown)
    probe.set_label("gpu_missing_count", missing, "NVML, /sys/bus/pci/devices")
    if missing:
        addresses = ", ".join(device.address for device in bound)
        probe.warn("NVML", f"shows only {shown} of the {len(bound)} GPUs that use the NVIDIA driver ({addresses})")


def _detect_without_nvml(probe: ProbeRun) -> None:
    """Detects a Jetson without NVML, or reports why an existing card does not appear in NVML."""
    chip, source = _tegra_chip(probe)
    if source is not None and not probe.exists(NOUVEAU):
        name, compute = CHIPS.get(chip or "", (None, None))
        gpu = DetectedGpu(vendor="nvidia", name=name and f"NVIDIA {name}", compute=compute, source=source)
        is_allowed = bool(visible_indexes(probe.facades.environment("CUDA_VISIBLE_DEVICES"), [None]))
        probe.gpus.append(attrs.evolve(gpu.on_chip(machine_memory_mb(probe)), is_allowed=is_allowed))
        probe.labels.pop("gpu_error", None)
    elif "gpu_error" not in probe.labels and not probe.labels.get("gpu_missing_count") and _has_nvidia_pci_gpu(probe):
        probe.warn("NVML", "shows no GPU to this process, although the PCI bus has an NVIDIA GPU")


def _tegra_chip(probe: ProbeRun) -> tuple[str | None, str | None]:
    """Returns the Tegra chip's name and the file that identified it. The name is None for an unidentified chip."""
    for tree in TREES:
        match = re.search(r"nvidia,(tegra[0-9]{3})", probe.read_text(f"{tree}/compatible") or "")
        if match is not None and match[1] in CHIPS:
            return match[1], f"{tree}/compatible"
        model = probe.read_text(f"{tree}/model") or ""
        if "Jetson" in model:
            return next((chip for word, chip in BOARDS if word in model), None), f"{tree}/model"
    return None, TEGRA_RELEASE if probe.exists(TEGRA_RELEASE) else None


@contextlib.contextmanager
def open_nvml(probe: ProbeRun) -> Generator[None]:
    """Opens NVML, or raises NvmlFault. No session stays open, because that would prevent driver updates."""
    with forks_delayed():
        nvml_call(probe.facades.nvml, "nvmlInit")
        try:
            yield
        finally:
            from .nvml_session import call_or_warn

            call_or_warn(probe, "nvmlShutdown")


def _detect_with_nvml(probe: ProbeRun) -> None:
    began = time.monotonic()
    try:
        with open_nvml(probe):
            if time.monotonic() - began >= _SLOW_SECONDS:
                probe.set_label("gpu_driver_slow", True, "NVML")
            from .nvml_session import detect_devices

            shown, bound = detect_devices(probe), _gpus_bound_to_driver(probe)
            _report_missing_gpus(probe, shown, bound)
            if (shown or 0) < len(bound):  # a job may see cards that this process does not
                probe.gpus[:] = [attrs.evolve(gpu, cuda_number=None) for gpu in probe.gpus]
    except NvmlFault as fault:
        # A missing library is normal on a machine without an NVIDIA card.
        if fault.code != LIBRARY_NOT_FOUND or _has_nvidia_pci_gpu(probe):
            from .nvml_session import report_fault

            report_fault(probe, "nvmlInit", fault)
