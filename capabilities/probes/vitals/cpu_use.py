"""Measures how busy the CPUs are between two readings, and from that the load of a container.

In a container, /proc/loadavg is the host's, unless lxcfs runs with `--enable-loadavg`. Other nodes divide the load by
the container's CPUs, so an idle container on a large host would look overloaded.
"""

import math
import re
from collections.abc import Collection

from ..access.probe import ProbeRun
from ..host import cgroup, cpu

PROC_STAT = "/proc/stat"
# Least seconds between two readings of a container. The kernel counts in ticks, and enforces a quota in periods.
SHORTEST_SECONDS = 2.0
# The share of its CPUs from which a container counts as saturated.
SATURATED = 0.95

_TIMES = re.compile(r"^cpu([0-9]{0,5}) +([0-9 ]+)$", re.MULTILINE)
# The columns `idle` and `iowait` of /proc/stat.
_IDLE_COLUMNS = (3, 4)
# Number of columns that are summed. The later ones are guest time, which user time already includes.
_COLUMNS = 8


class CpuBusyMeter:
    """The share of time in which CPUs were busy, by /proc/stat."""

    def __init__(self) -> None:
        self._before: tuple[list[str], int, int] | None = None

    def measure_permille(self, probe: ProbeRun, cpus: Collection[int] = ()) -> int | None:
        """Returns the share since the last call; None at the first. `cpus`: by default all."""
        rows = _cpu_time_rows(probe.read_text(PROC_STAT) or "", cpus)
        times = [[int(word[:19]) for word in row.split()[:_COLUMNS]] for row in rows.values()]
        if not times or min(map(len, times)) <= max(_IDLE_COLUMNS):
            return None
        total, idle = sum(map(sum, times)), sum(row[column] for row in times for column in _IDLE_COLUMNS)
        before, self._before = self._before, ([*rows], total, idle)
        if before is None or before[0] != [*rows] or (passed := total - before[1]) <= 0:
            return None
        return (passed - min(passed, max(0, idle - before[2]))) * 1000 // passed


def _cpu_time_rows(text: str, cpus: Collection[int]) -> dict[str, str]:
    """Returns the times of `cpus` by their numbers, or else the sum of all CPUs under "".

    lxcfs lists only the container's CPUs, and renumbers them from 0. Then the sum is the right row.
    """
    if not cpus:
        return dict(_TIMES.findall(text.partition("\n")[0]))
    rows: dict[str, str] = dict(_TIMES.findall(text))
    names = [str(number) for number in sorted(cpus)]
    return {name: rows[name] for name in names} if rows.keys() >= {*names} else _cpu_time_rows(text, ())


class ContainerLoadEstimator:
    """Estimates how many of a container's CPUs are in use, by the container or by its neighbours.

    `max_load_centi`: the highest load that this use explains, in 1/100; infinite before the second reading.
    """

    def __init__(self) -> None:
        self.max_load_centi: float = math.inf
        self._busy = CpuBusyMeter()
        self._read_at = -math.inf
        self._used: tuple[str, float] | None = None

    def update(self, probe: ProbeRun, groups: cgroup.Cgroups, now: float) -> None:
        """Updates `max_load_centi`. `now`: monotonic seconds."""
        if (seconds := now - self._read_at) < SHORTEST_SECONDS:
            return
        usable = (cpu.usable_cpu_milli(probe, groups) or 0) / 1000
        busy_permille = self._busy.measure_permille(probe, cgroup.read_cpuset(probe, groups)[0] or ())
        before, self._used, self._read_at = self._used, cgroup.cpu_seconds_under_quota(probe, groups), now
        if busy_permille is None or not usable:
            self.max_load_centi = math.inf
            return
        in_use = usable * busy_permille / 1000
        # A container that exhausts its quota can leave nearly all of the host's CPUs idle.
        if before is not None and self._used is not None and before[0] == self._used[0]:
            in_use = max(in_use, (self._used[1] - before[1]) / seconds)
        # Busy time leaves out waiting tasks. Without one, a container could never count as overloaded.
        if in_use >= SATURATED * usable:
            in_use = usable + 1
        self.max_load_centi = round(100 * in_use)
