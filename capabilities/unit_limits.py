"""Finds the systemd units whose limits make a node offer less CPU or memory than its machine has.

The agent's `doctor` command reports them.
"""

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
    """A systemd unit that limits the node's CPU or memory, and a sentence that describes the effect.

    Such a limit is not an error: some administrators size a node in this way.
    """

    unit: str
    effect: str


def find_unit_limits(
    labels: Mapping[str, CapValue], reader: Reader | None = None, facades: Facades | None = None
) -> list[UnitLimit]:
    """Returns the systemd limits on this process that reduce the node's memory or CPUs. Never raises.

    `labels` are the node's labels, which give the size of the machine.
    """
    probe = ProbeRun("cgroup", reader or SystemReader(), facades or system_facades())
    cgroups = cgroup.find_cgroups(probe)
    return [
        limit
        for limit in (_memory_max_limit(probe, cgroups, labels), _cpu_quota_limit(probe, cgroups, labels))
        if limit
    ]


def _memory_max_limit(probe: ProbeRun, cgroups: cgroup.Cgroups, labels: Mapping[str, CapValue]) -> UnitLimit | None:
    lowest = min(cgroup.memory_limits(probe, cgroups), key=lambda limit: limit.size, default=None)
    # memory.stat gives an inherited limit without saying which cgroup set it, so no systemd unit can be named.
    if lowest is None or lowest.path.endswith("memory.stat"):
        return None
    limit_mb = lowest.size // MIB
    machine_mb = labels.get("ram_mb")
    if not isinstance(machine_mb, int) or limit_mb >= machine_mb:
        return None
    effect = f"{format_mb(limit_mb)} of the machine's {format_mb(machine_mb)} of memory"
    return _systemd_unit_limit_or_none(lowest.path, f"MemoryMax={limit_mb}M limits this node to {effect}")


def _cpu_quota_limit(probe: ProbeRun, cgroups: cgroup.Cgroups, labels: Mapping[str, CapValue]) -> UnitLimit | None:
    milli, path = cgroup.cpu_quota_milli(probe, cgroups)
    # Report the quota only if it equals the node's usable CPU amount. Otherwise something else, such as a cpuset or an
    # operator's label, sets that amount.
    if milli is None or milli != labels.get("cpu_usable_milli"):
        return None
    cpus = labels.get("cpu_count")
    if not isinstance(cpus, int) or milli >= cpus * 1000:
        return None
    return _systemd_unit_limit_or_none(
        path, f"CPUQuota={milli / 10:g}% limits this node to {milli / 1000:g} of the machine's {cpus} CPUs"
    )


def _systemd_unit_limit_or_none(path: str, text: str) -> UnitLimit | None:
    """Returns a `UnitLimit` if the cgroup file at `path` belongs to a systemd service or slice, or else None.

    The limit of a container is not reported, because users expect it.
    """
    group = PurePosixPath(path).parent
    if group.suffix not in (".service", ".slice"):
        return None
    return UnitLimit(group.name, text)
