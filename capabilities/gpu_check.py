"""A periodic check of the detected GPUs. It removes failed GPUs from the record and never adds one.

Called at most every `CHECK_SECONDS`, from a thread. A GPU that no longer answers (lost, driver replaced, library hangs)
leaves the record, and its labels say why. New or recovered GPUs wait for the next detection. So a GPU that fails again
and again does not attract new work each time.

Used by `agent/node/hardware`.
"""

from collections.abc import Mapping, Sequence
from types import MappingProxyType

import attrs

from .probes.access.findings import DetectedGpu, DetectWarning, Findings
from .probes.access.machine import Facades
from .probes.access.probe import ProbeFunction, findings_of, run_probes
from .probes.access.reader import Reader
from .probes.gpu import amd, intel, nvidia, on_chip
from .probes.gpu import summary as gpus
from .record.record import NodeCapabilities
from .values.devices import DeviceGroup
from .values.values import CapValue

# Minimum seconds between two checks. Each check opens NVML, which wakes every GPU unless NVIDIA's persistence daemon
# runs.
CHECK_SECONDS = 30.0

PROBES: Mapping[str, ProbeFunction] = {
    "nvidia": nvidia.detect,
    "amd": amd.detect,
    "intel": intel.detect,
    "apple": on_chip.detect_apple,
    "on_chip": on_chip.detect,
}
PROBE_SECONDS = nvidia.NVML_SECONDS + 5.0

# Labels that summarise the devices of the record, and change with them.
SUMMARY = frozenset({
    "gpu_nvidia", "gpu_count", "gpu_name", "gpu_models", "gpu_vram_mb", "gpu_vram_max_mb", "gpu_vram_total_mb",
    "gpu_compute_capability", "gpu_memory_unified", "gpu_integrated", "gpu_homogeneous", "gpu_shared_memory_mb",
    "gpu_memory_mb",
})  # fmt: skip
# Labels that only the vendors' probes set. When a GPU is removed, they are replaced by the probes' new results.
FROM_DRIVERS = frozenset({
    "gpu_error", "gpu_failed_count", "gpu_missing_count", "gpu_amd_count", "gpu_intel_count", "gpu_mig",
    "gpu_visible_count",
})  # fmt: skip


@attrs.frozen(kw_only=True)
class GpuCheck:
    """Result of a GPU check.

    `record`: the record to publish from now on. `withdrawn`: the devices removed from the record. `vitals`: free GPU
    memory. `gpus`: the GPUs that still respond.
    """

    record: NodeCapabilities
    withdrawn: tuple[DeviceGroup, ...]
    vitals: Mapping[str, CapValue]
    warnings: tuple[DetectWarning, ...]
    gpus: tuple[DetectedGpu, ...] = ()


def check_gpus(record: NodeCapabilities, reader: Reader | None = None, facades: Facades | None = None) -> GpuCheck:
    """Checks the GPUs of a detected `record`, without operator labels. Never raises; may block `PROBE_SECONDS`."""
    groups = [group for group in record.devices if group.kind == "gpu"]
    if not groups:
        return GpuCheck(record=record, withdrawn=(), vitals=MappingProxyType({}), warnings=())
    detected, summary = Findings("probes"), Findings("gpus")
    timed = {name: (function, PROBE_SECONDS) for name, function in PROBES.items()}
    for name, outcome in run_probes(timed, reader, facades).items():
        detected.merge(findings_of(name, outcome))
    working, lost = _match(groups, detected.gpus)
    gpus.summarise(summary, working)
    return GpuCheck(
        record=_withdraw(record, summary, detected) if lost else record,
        withdrawn=lost,
        vitals=MappingProxyType(summary.vitals),
        warnings=tuple(dict.fromkeys(detected.warnings)),
        gpus=tuple(working),
    )


def _match(
    groups: Sequence[DeviceGroup], detected: Sequence[DetectedGpu]
) -> tuple[list[DetectedGpu], tuple[DeviceGroup, ...]]:
    """Returns the GPUs of the record that still answer, and those that do not.

    A GPU that the record does not list is ignored until the next full detection.
    """
    unmatched = list(detected)
    working: list[DetectedGpu] = []
    lost: list[DeviceGroup] = []
    for group in groups:
        answering = [gpu for gpu in unmatched if _belongs_to(gpu, group)][: group.count]
        for gpu in answering:
            unmatched.remove(gpu)
            working.append(_as_recorded(gpu, group))
        if len(answering) < group.count:
            lost.append(attrs.evolve(group, count=group.count - len(answering)))
    return working, tuple(lost)


def _belongs_to(gpu: DetectedGpu, group: DeviceGroup) -> bool:
    """Returns True if a GPU belongs to a group. A fact that could not be read this time is ignored."""
    now = gpu.group()
    names = ("vendor", "model", "vram_mb", "compute", "numa", "mig", "unified")
    return all(getattr(now, name) in (None, getattr(group, name)) for name in names)


def _as_recorded(gpu: DetectedGpu, group: DeviceGroup) -> DetectedGpu:
    """Returns the GPU, with unknown facts taken from the record."""
    return attrs.evolve(
        gpu,
        name=gpu.name or group.model,
        vram_mb=gpu.vram_mb if gpu.vram_mb is not None else group.vram_mb,
        compute=gpu.compute if gpu.compute is not None else group.compute,
        shared_mb=group.memory_mb if group.unified else gpu.shared_mb,
        numa=group.numa,
        mig=group.mig,
        unified=group.unified,
        integrated=gpu.integrated if gpu.integrated is not None else group.unified,
    )


def _withdraw(record: NodeCapabilities, summary: Findings, detected: Findings) -> NodeCapabilities:
    """Returns the record with only the GPUs of `summary`, and with new labels about GPUs."""
    labels = {key: value for key, value in record.labels.items() if key not in SUMMARY | FROM_DRIVERS}
    labels |= {key: value for key, value in detected.labels.items() if key in FROM_DRIVERS}
    others = [group for group in record.devices if group.kind != "gpu"]
    return attrs.evolve(record, labels=labels | summary.labels, devices=(*others, *summary.devices))
