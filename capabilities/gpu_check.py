"""A periodic check of the detected GPUs. It removes failed GPUs from the record and never adds one.

Called at most every `CHECK_SECONDS`, from a thread. A GPU that no longer answers (lost, driver replaced, library hangs)
leaves the record, and its labels say why. New or recovered GPUs wait for the next detection. So a GPU that fails again
and again does not attract new work each time.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType

import attrs

from .probes.access.deadline import Work, findings_of, run_all
from .probes.access.findings import DetectedGpu, DetectWarning, Findings
from .probes.access.machine import Facades, system_facades
from .probes.access.reader import CachedReader, Reader, SystemReader
from .probes.gpu import amd, apple, intel, nvidia, on_chip
from .probes.gpu import summary as gpus
from .record.record import NodeCapabilities
from .values.devices import DeviceGroup
from .values.values import CapValue

# Minimum seconds between two checks. NVML takes tens of ms, and wakes every GPU if its persistence daemon is not
# running.
CHECK_SECONDS = 30.0

PROBES: dict[str, Callable[[Reader, Facades], Findings]] = {
    "nvidia": nvidia.probe,
    "amd": amd.probe,
    "intel": intel.probe,
    "apple": apple.probe,
    "on_chip": on_chip.probe,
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
    """Checks the GPUs of `record` (as detected, without operator labels). Never raises; blocks until a deadline."""
    held = [group for group in record.devices if group.kind == "gpu"]
    if not held:
        return GpuCheck(record=record, withdrawn=(), vitals=MappingProxyType({}), warnings=())
    files, machine = CachedReader(reader or SystemReader()), facades or system_facades()
    works = {name: Work(partial(probe, files, machine), PROBE_SECONDS) for name, probe in PROBES.items()}
    parts = [findings_of(name, outcome) for name, outcome in run_all(works).items()]
    kept, gone = _matched(held, [gpu for part in parts for gpu in part.gpus])
    whole = Findings("gpus")
    gpus.summarise(whole, kept)
    reported = {key: value for part in parts for key, value in part.labels.items() if key in FROM_DRIVERS}
    return GpuCheck(
        record=_withdrawn(record, whole, reported) if gone else record,
        withdrawn=gone,
        vitals=MappingProxyType(dict(whole.vitals)),
        warnings=tuple(dict.fromkeys(warning for part in parts for warning in part.warnings)),
        gpus=tuple(kept),
    )


def _matched(
    held: Sequence[DeviceGroup], found: Sequence[DetectedGpu]
) -> tuple[list[DetectedGpu], tuple[DeviceGroup, ...]]:
    """Returns the GPUs of the record that still answer, and those that do not.

    A GPU that the record does not list is ignored until the next full detection.
    """
    left = list(found)
    kept: list[DetectedGpu] = []
    gone: list[DeviceGroup] = []
    for group in held:
        answering = [gpu for gpu in left if _is_of(gpu, group)][: group.count]
        for gpu in answering:
            left.remove(gpu)
            kept.append(_as_recorded(gpu, group))
        if len(answering) < group.count:
            gone.append(attrs.evolve(group, count=group.count - len(answering)))
    return kept, tuple(gone)


def _is_of(gpu: DetectedGpu, group: DeviceGroup) -> bool:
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


def _withdrawn(record: NodeCapabilities, whole: Findings, reported: Mapping[str, CapValue]) -> NodeCapabilities:
    """Returns the record without the missing GPUs, with new summary labels."""
    labels = {key: value for key, value in record.labels.items() if key not in SUMMARY | FROM_DRIVERS}
    others = [group for group in record.devices if group.kind != "gpu"]
    return attrs.evolve(record, labels={**labels, **reported, **whole.labels}, devices=(*others, *whole.devices))
