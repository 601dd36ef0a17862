"""Detects NVIDIA GPUs by NVML, with a deadline. If NVML fails, looks for a Jetson GPU or reports the failure."""

import re

from ..access.deadline import run_one
from ..access.findings import Findings
from ..access.machine import Facades
from ..access.nvml import LIBRARY_NOT_FOUND, UNKNOWN, NvmlDecodeError, NvmlFault, called
from ..access.reader import ProbeFiles, Reader
from ..host.platform import container_kind
from ..host.system import architecture
from . import jetson
from .pci import NVIDIA, pci_devices

# Limit in seconds. Initialising eight GPUs without the persistence daemon takes several seconds.
NVML_SECONDS = 15.0

# The driver that NVML needs.
DRIVER = "nvidia"
# The variable that gives GPUs to a container.
GIVEN = "NVIDIA_VISIBLE_DEVICES"
DRIVER_VERSION = "/proc/driver/nvidia/version"


def probe(reader: Reader, facades: Facades) -> Findings:
    """Detects NVIDIA GPUs, and sets the labels specific to NVIDIA."""
    outcome = run_one("nvml", lambda: _by_nvml(reader, facades), NVML_SECONDS)
    findings = outcome.answer
    if findings is None:
        findings = Findings("nvidia")
        findings.warn("NVML", outcome.problem)
        findings.label("gpu_error", "nvml:timeout", "NVML")
    files = ProbeFiles(reader, findings)
    if "nvidia_driver" not in findings.labels:
        findings.label("nvidia_driver", kernel_module_version(files), DRIVER_VERSION)
    if not findings.gpus and findings.labels.get("gpu_failed_count") is None:
        _without_nvml(files)
    return findings


def kernel_module_version(files: ProbeFiles) -> str | None:
    """Returns the version of the loaded kernel module, even without a matching library."""
    match = re.search(r"Kernel Module(?:\s+for\s+\S+)?\s+([0-9]+(?:\.[0-9]+)+)", files.text(DRIVER_VERSION) or "")
    return match[1] if match is not None else None


def has_card(files: ProbeFiles) -> bool:
    """Returns True if the PCI bus has an NVIDIA GPU that is not passed to a guest."""
    devices = pci_devices(files) or ()
    return any(device.vendor == NVIDIA and device.is_gpu and not device.passed_through for device in devices)


def _compare(files: ProbeFiles, facades: Facades, shown: int | None) -> None:
    """Reports GPUs that are on the PCI bus and missing in NVML. A failed GPU stays in the list of PCI devices.

    A container sees the whole bus but may use only some GPUs, so a container is checked only if it was given all GPUs.
    """
    devices = pci_devices(files)
    inside = container_kind(files, facades)[0] is not None
    if devices is None or shown is None or (inside and facades.environment(GIVEN) != "all"):
        return
    held = [device for device in devices if device.vendor == NVIDIA and device.is_gpu and device.driver == DRIVER]
    missing = max(0, len(held) - shown)
    files.findings.label("gpu_missing_count", missing, "NVML, /sys/bus/pci/devices")
    if missing:
        addresses = ", ".join(device.address for device in held)
        files.findings.warn(
            "NVML", f"shows {shown} GPUs, but {len(held)} on the bus have the driver ({addresses}): {missing} missing"
        )


def _without_nvml(files: ProbeFiles) -> None:
    """Detects a Jetson without NVML, or reports why an existing card does not appear in NVML."""
    integrated = jetson.gpu(files)
    if integrated is not None:
        files.findings.gpus.append(integrated)
        files.findings.labels.pop("gpu_error", None)
        return
    labels = files.findings.labels
    if "gpu_error" not in labels and not labels.get("gpu_missing_count") and has_card(files):
        files.findings.warn("NVML", "there is an NVIDIA GPU on the bus, but NVML shows none to this process")


def _initialise(facades: Facades, findings: Findings) -> NvmlFault | None:
    """Opens an NVML session. Returns the fault if that fails."""
    try:
        called(facades.nvml, "nvmlInit")
    except NvmlFault as fault:
        return fault
    except NvmlDecodeError as garbled:
        findings.warn("NVML nvmlInit", garbled)
        return NvmlFault(UNKNOWN)
    return None


def _by_nvml(reader: Reader, facades: Facades) -> Findings:
    """Detects GPUs in an NVML session. The session is closed, because an open one prevents driver updates."""
    findings = Findings("nvidia")
    files = ProbeFiles(reader, findings)
    fault = _initialise(facades, findings)
    if fault is not None and fault.code == LIBRARY_NOT_FOUND and not has_card(files):
        return findings  # normal on a machine without an NVIDIA card, so no `gpu_error`
    from .nvml_session import NvmlSession

    session = NvmlSession(nvml=facades.nvml, files=files, arm=architecture(facades.uname().machine) == "arm64")
    if fault is not None:
        session.refused("nvmlInit", fault)
        return findings
    try:
        _compare(session.files, facades, session.survey(facades.environment("CUDA_VISIBLE_DEVICES")))
    finally:
        session.ask("nvmlShutdown")
    return findings
