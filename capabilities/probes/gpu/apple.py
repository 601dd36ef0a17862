"""Detects the GPU and neural engine of Apple processors under macOS. For Linux see `on_chip`."""

from ...values.devices import DeviceGroup
from ..access.findings import DetectedGpu, Findings
from ..access.machine import Facades, is_linux
from ..access.reader import Reader


def probe(_reader: Reader, facades: Facades) -> Findings:
    """Detects the GPU of an Apple processor, and its neural engine."""
    findings = Findings("apple")
    if is_linux(facades):
        return findings
    basics = facades.foreign()
    if basics.get("apple_silicon") is not True:
        return findings
    memory = basics.get("ram_mb")
    name = basics.get("cpu_model")
    findings.gpus.append(
        DetectedGpu(
            vendor="apple",
            name=name if isinstance(name, str) else None,
            shared_mb=memory if type(memory) is int else None,
            unified=True,
            integrated=True,
            source="sysctl hw.optional.arm64",
        )
    )
    findings.label("npu_count", 1, "sysctl hw.optional.arm64")
    findings.label("accelerator_apple", 1, "sysctl hw.optional.arm64")
    findings.devices.append(DeviceGroup(kind="npu", vendor="apple", unified=True))
    return findings
