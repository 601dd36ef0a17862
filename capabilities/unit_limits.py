"""Names the systemd unit whose limit makes a node offer less than its machine has, for the agent's doctor."""

from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import NamedTuple

from .probes.access.machine import Facades, system_facades
from .probes.access.probe import ProbeRun
from .probes.access.reader import MIB, Reader, SystemReader
from .probes.host import cgroup
from .support.phrases import format_mb
from .values.values import CapValue


class UnitLimit(NamedTuple):
    """A limit of a systemd unit. It is no fault, because some administrators size a node in this way."""

    unit: str
    effect: str


def find_unit_limits(
    labels: Mapping[str, CapValue], reader: Reader | None = None, facades: Facades | None = None
) -> list[UnitLimit]:
    """Returns the limits of this process's units that decide the size of a node with these labels. Never raises."""
    probe = ProbeRun("cgroup", reader or SystemReader(), facades or system_facades())
    groups = cgroup.find_cgroups(probe)
    return [
        limit for limit in (_memory_max_limit(probe, groups, labels), _cpu_quota_limit(probe, groups, labels)) if limit
    ]


def _memory_max_limit(probe: ProbeRun, groups: cgroup.Cgroups, labels: Mapping[str, CapValue]) -> UnitLimit | None:
    lowest = min(cgroup.memory_limits(probe, groups), key=lambda limit: limit.size, default=None)
    if lowest is None or lowest.path.endswith("memory.stat"):  # that file has the limit of an invisible ancestor
        return None
    limit_mb = lowest.size // MIB
    machine_mb = labels.get("ram_mb")
    if not isinstance(machine_mb, int) or limit_mb >= machine_mb:
        return None
    effect = f"{format_mb(limit_mb)} of the machine's {format_mb(machine_mb)} of memory"
    return _limit_if_systemd_unit(lowest.path, f"MemoryMax={limit_mb}M limits this node to {effect}")


def _cpu_quota_limit(probe: ProbeRun, groups: cgroup.Cgroups, labels: Mapping[str, CapValue]) -> UnitLimit | None:
    milli, path = cgroup.cpu_quota_milli(probe, groups)
    if milli is None or milli != labels.get("cpu_usable_milli"):  # a cpuset or an operator's label may decide instead
        return None
    cpus = labels.get("cpu_count")
    if not isinstance(cpus, int) or milli >= cpus * 1000:
        return None
    return _limit_if_systemd_unit(
        path, f"CPUQuota={milli / 10:g}% limits this node to {milli / 1000:g} of the machine's {cpus} CPUs"
    )


def _limit_if_systemd_unit(path: str, text: str) -> UnitLimit | None:
    """Returns None unless the cgroup file is a service's or a slice's. A container's limit surprises nobody."""
    group = PurePosixPath(path).parent
    if group.suffix not in (".service", ".slice"):
        return None
    return UnitLimit(group.name, text)
