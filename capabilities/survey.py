"""Detects this machine: runs all probes in parallel, each with a deadline, and merges their results into one record.

`detect` and `check_gpus` can take seconds with broken hardware, so call them from a thread. `sample_vitals` reads only
a few files.
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from types import MappingProxyType

import attrs

from .probes.access.deadline import JobOutcome, Work, findings_of, run_all, run_one
from .probes.access.findings import DetectedGpu, DetectWarning, Findings, FoundModel, model_slug
from .probes.access.machine import Facades, own_users, system_facades
from .probes.access.reader import MIB, CachedReader, Reader, SystemReader
from .probes.gpu import accelerators, amd, apple, intel, nvidia, on_chip
from .probes.gpu import summary as gpus
from .probes.host import cgroup, cpu, memory, network, platform, storage, system
from .probes.software import engines, hooks, label_files, tools
from .probes.vitals import readings as vitals
from .probes.vitals.sampler import Sampler
from .record.record import NodeCapabilities
from .values.devices import MAX_GROUPS, DeviceGroup, group_devices
from .values.errors import RecordError, ValueRefused
from .values.values import CapValue, check_key

# The interface of detection. Other folders import these names from here, and nothing from `probes`.
__all__ = [
    "ADDED",
    "WARNINGS",
    "DetectWarning",
    "DetectedGpu",
    "Detection",
    "Directories",
    "EngineFacts",
    "Facades",
    "detect",
    "distinct",
    "free_space",
    "model_slug",
    "own_users",
    "sample_engines",
    "sample_vitals",
    "system_facades",
]  # fmt: skip

ProbeFunction = Callable[[Reader, Facades], Findings]

# Timeout in seconds of a probe. Reading /proc and /sys takes ms, so a probe that needs longer hangs in the kernel.
PROBE_SECONDS = 5.0
# Longer timeouts for the probes that wait for NVML or for hooks, which have their own deadlines.
SLOW_SECONDS: Mapping[str, float] = {
    "nvidia": nvidia.NVML_SECONDS + PROBE_SECONDS,
    "probes.d": hooks.HOOK_SECONDS + PROBE_SECONDS,
}

PROBES: Mapping[str, ProbeFunction] = MappingProxyType(
    {
        "system": system.probe,
        "cpu": cpu.probe,
        "memory": memory.probe,
        "cgroup": cgroup.probe,
        "platform": platform.probe,
        "storage": storage.probe,
        "network": network.probe,
        "nvidia": nvidia.probe,
        "amd": amd.probe,
        "intel": intel.probe,
        "apple": apple.probe,
        "on_chip": on_chip.probe,
        "accelerators": accelerators.probe,
        "tools": tools.probe,
        "engines": engines.probe,
        "vitals": vitals.probe,
    }
)


@attrs.frozen
class Directories:
    """Directories of label files and hook programs; None: do not use any."""

    labels: str | None = "/etc/shoal/labels.d"
    probes: str | None = "/etc/shoal/probes.d"


# Names of the probes whose labels come from the operator, not from detection.
ADDED = frozenset({"probes.d", "labels.d"})

# Limit of warnings from one detection, over all probes.
WARNINGS = 200


@attrs.frozen(kw_only=True)
class Detection:
    """The result of a detection: the record, the vitals, and warnings.

    `sources`: where each label, vital and engine fact comes from. `seconds`: the duration of each probe. `gpus`: the
    single devices of the record's groups, in the order of their drivers.
    """

    record: NodeCapabilities
    vitals: Mapping[str, CapValue]
    warnings: tuple[DetectWarning, ...]
    sources: Mapping[str, str]
    engines: Mapping[str, CapValue]
    models: tuple[FoundModel, ...]
    seconds: Mapping[str, float]
    gpus: tuple[DetectedGpu, ...] = ()


def detect(
    reader: Reader | None = None, facades: Facades | None = None, directories: Directories | None = None
) -> Detection:
    """Detects this machine, or the one behind `reader` and `facades`. Never raises; blocks until all deadlines.

    Labels of the operator's files and hooks override those of the probes. `directories`: by default the usual ones.
    """
    files = CachedReader(reader or SystemReader())
    machine = facades or system_facades()
    works = {
        name: Work(partial(probe, files, machine), SLOW_SECONDS.get(name, PROBE_SECONDS))
        for name, probe in PROBES.items()
    }
    directories = directories or Directories()
    for name, read, directory in (
        ("probes.d", hooks.run_directory, directories.probes),
        ("labels.d", label_files.read_directory, directories.labels),
    ):
        if directory is not None:
            works[name] = Work(partial(read, files, machine, directory), SLOW_SECONDS.get(name, PROBE_SECONDS))
    return joined(run_all(works))


def joined(outcomes: Mapping[str, JobOutcome[Findings]]) -> Detection:
    """Merges the results of the probes, in their order; later ones override."""
    found = [findings_of(name, outcome) for name, outcome in outcomes.items()]
    whole = Findings("gpus")
    single = tuple(gpu for part in found for gpu in part.gpus)
    gpus.summarise(whole, single, hidden=any(part.hidden_gpus for part in found))
    parts = [whole, *found]
    parts.extend(_overridden(found))
    record = _fitting(parts, whole)
    return Detection(
        record=record,
        vitals=MappingProxyType(_merged(part.vitals for part in parts)),
        warnings=distinct(warning for part in parts for warning in part.warnings)[:WARNINGS],
        sources=MappingProxyType({key: source for part in parts for key, source in part.sources.items()}),
        engines=MappingProxyType(_merged(part.engines for part in parts)),
        models=tuple(model for part in parts for model in part.models),
        seconds=MappingProxyType({name: outcome.seconds for name, outcome in outcomes.items()}),
        gpus=single,
    )


def _overridden(parts: Iterable[Findings]) -> Iterator[Findings]:
    """Yields warnings about labels that both a hook and a label file set. The value later in `parts` wins."""
    sources: dict[str, str] = {}
    for part in parts:
        warnings = Findings(part.probe)
        for key in part.labels if part.probe in ADDED else ():
            if key in sources:
                warnings.warn(part.sources[key], f"{key} is also set in {sources[key]}: this one counts")
            sources[key] = part.sources[key]
        yield warnings


def _fitting(parts: Sequence[Findings], whole: Findings) -> NodeCapabilities:
    """Merges the probes' findings into a record. If that is too large to send, the operator's labels are left out.

    Detected labels alone always fit. Warnings are added to `whole`.
    """
    devices = group_devices(device for part in parts for device in part.devices)
    if len(devices) > MAX_GROUPS:
        whole.warn("devices", f"{len(devices)} different groups, only {MAX_GROUPS} are kept")
    record = _record(_merged(part.labels for part in parts), devices[:MAX_GROUPS], whole)
    if _fits(record):
        return record
    added = {key for part in parts if part.probe in ADDED for key in part.labels}
    what = f"{len(added)} labels make the record too large to send: none of them is used"
    whole.warnings.append(DetectWarning("labels.d", "with probes.d", what))
    detected = [part for part in parts if part.probe not in ADDED]
    return _record(_merged(part.labels for part in detected), record.devices, whole)


def distinct(warnings: Iterable[DetectWarning]) -> tuple[DetectWarning, ...]:
    """Returns each warning once, even if several probes have it."""
    first: dict[tuple[str, str], DetectWarning] = {}
    for warning in warnings:
        first.setdefault((warning.source, warning.reason), warning)
    return tuple(first.values())


_sampler: Sampler | None = None
_sampler_lock = threading.Lock()


def sample_vitals(reader: Reader | None = None, facades: Facades | None = None) -> dict[str, CapValue]:
    """Returns the current vitals (load, free memory ...); the first samples lack `cpu_busy_permille`. Never raises.

    Calls without arguments share one `Sampler`, which caches its file lists. A call with arguments creates a new
    `Sampler`; to sample another machine repeatedly, keep your own.
    """
    global _sampler  # noqa: PLW0603 - one machine, one sampler
    if reader is not None or facades is not None:
        return Sampler(reader or SystemReader(), facades or system_facades()).sample()
    with _sampler_lock:
        if _sampler is None:
            _sampler = Sampler(SystemReader(), system_facades())
        return _sampler.sample()


@attrs.frozen
class EngineFacts:
    """The current engines: facts by name, loaded models, and warnings."""

    facts: Mapping[str, CapValue]
    models: tuple[FoundModel, ...]
    warnings: tuple[DetectWarning, ...]


def sample_engines(reader: Reader | None = None, facades: Facades | None = None) -> EngineFacts:
    """Detects inference engines and their loaded models. Never raises.

    It asks local servers, so call it from a thread.
    """
    work = partial(engines.probe, reader or SystemReader(), facades or system_facades())
    found = findings_of("engines", run_one("engines", work, PROBE_SECONDS))
    return EngineFacts(MappingProxyType(dict(found.engines)), tuple(found.models), tuple(found.warnings))


def free_space(paths: Sequence[str], facades: Facades | None = None) -> dict[str, int | None]:
    """Returns the free disk space in MiB for each path; None for a path that cannot be read in time.

    Call it from a thread: a dead mount takes `storage.USAGE_SECONDS`.
    """
    found = storage.usages(facades or system_facades(), [*dict.fromkeys(paths)], Findings("storage"))
    return {path: found[path].free // MIB if path in found else None for path in paths}


def _fits(record: NodeCapabilities) -> bool:
    try:
        record.to_wire()
    except RecordError:
        return False
    return True


def _merged(maps: Iterable[Mapping[str, CapValue]]) -> dict[str, CapValue]:
    return {key: value for each in maps for key, value in each.items()}


def _record(labels: Mapping[str, CapValue], devices: tuple[DeviceGroup, ...], whole: Findings) -> NodeCapabilities:
    """Builds the record. Labels with an invalid key (from a hook or file) are dropped with a warning."""
    kept: dict[str, CapValue] = {"arch": "unknown", "os": "unknown"}
    for key, value in labels.items():
        try:
            kept[check_key(key)] = value
        except ValueRefused as refused:
            whole.warn(key, refused)
    return NodeCapabilities(labels=kept, devices=devices)
