"""Measures how busy the CPUs are, and estimates a container's load from that.

The estimate is needed because /proc/loadavg in a container usually shows the load of the whole host (unless LXCFS runs
with `--enable-loadavg`). Compared with the container's few CPUs, that load would make an idle container look
overloaded.
"""

import math
import re
from collections.abc import Collection
from typing import NamedTuple

from ..access.probe import ProbeRun
from ..host import cgroup, cpu

PROC_STAT = "/proc/stat"
# Minimum number of seconds between two readings of a container's CPU use. Shorter intervals are imprecise, because the
# kernel counts CPU time in ticks and enforces quotas in periods.
MIN_INTERVAL_SECONDS = 2.0
# A container counts as saturated when at least this fraction of its CPUs is in use.
SATURATED_FRACTION = 0.95

_CPU_TIMES_ROW = re.compile(r"^cpu([0-9]{0,5}) +([0-9 ]+)$", re.MULTILINE)
# The columns `idle` and `iowait` of /proc/stat.
_IDLE_COLUMNS = (3, 4)
# Number of columns of /proc/stat that add up to the total CPU time. The later columns are guest time, which user time
# already includes.
_SUMMED_COLUMNS = 8


class _CpuTicks(NamedTuple):
    """One reading of /proc/stat: the names of the rows that were summed, and their total and idle clock ticks."""

    row_names: list[str]
    total: int
    idle: int


class CpuBusyMeter:
    """Measures from /proc/stat which fraction of the time the CPUs were busy between two calls."""

    def __init__(self) -> None:
        self._previous: _CpuTicks | None = None

    def measure_permille(self, probe: ProbeRun, cpus: Collection[int] = ()) -> int | None:
        """Returns how busy the `cpus` (by default all CPUs) were since the previous call, in thousandths.

        Returns None on the first call, if the set of CPUs has changed, or if /proc/stat has no usable new data.
        """
        current = _sum_cpu_ticks(_proc_stat_lines_by_cpu(probe.read_text(PROC_STAT) or "", cpus))
        if current is None:
            return None
        previous = self._previous
        self._previous = current
        if previous is None or previous.row_names != current.row_names:
            return None
        elapsed_ticks = current.total - previous.total
        if elapsed_ticks <= 0:
            return None
        idle_ticks = min(elapsed_ticks, max(0, current.idle - previous.idle))
        return (elapsed_ticks - idle_ticks) * 1000 // elapsed_ticks


def _sum_cpu_ticks(rows: dict[str, str]) -> _CpuTicks | None:
    """Adds up the ticks in rows of /proc/stat. Returns None if there are no rows, or if a row is too short."""
    times = [[int(word[:19]) for word in row.split()[:_SUMMED_COLUMNS]] for row in rows.values()]
    if not times or min(map(len, times)) <= max(_IDLE_COLUMNS):
        return None
    total = sum(map(sum, times))
    idle = sum(row[column] for row in times for column in _IDLE_COLUMNS)
    return _CpuTicks(list(rows), total, idle)


def _proc_stat_lines_by_cpu(proc_stat: str, cpus: Collection[int]) -> dict[str, str]:
    """Returns the rows of /proc/stat for `cpus`, keyed by CPU number.

    If `cpus` is empty or a row is missing, returns only the total row for all CPUs, under the key "". Rows can be
    missing in a container whose /proc/stat is emulated by LXCFS, which renumbers the CPUs. There, the total covers just
    the container's CPUs.
    """
    if not cpus:
        return dict(_CPU_TIMES_ROW.findall(proc_stat.partition("\n")[0]))
    rows: dict[str, str] = dict(_CPU_TIMES_ROW.findall(proc_stat))
    names = [str(number) for number in sorted(cpus)]
    return {name: rows[name] for name in names} if rows.keys() >= {*names} else _proc_stat_lines_by_cpu(proc_stat, ())


class ContainerLoadEstimator:
    """Estimates an upper bound for a container's load average, from how busy the container's CPUs are.

    Use of these CPUs by other processes on the host counts too. `max_load_centi` is the bound, times 100. It is
    infinite until two readings have been made.
    """

    def __init__(self) -> None:
        self.max_load_centi: float = math.inf
        self._busy_meter = CpuBusyMeter()
        self._read_at = -math.inf
        self._quota_usage: tuple[str, float] | None = None
        """(path of the CPU quota's file, CPU seconds that the quota's cgroup had used) at the previous reading."""

    def update(self, probe: ProbeRun, cgroups: cgroup.Cgroups, now: float) -> None:
        """Reads the CPU use since the previous reading, and recomputes the cap on the container's load average.

        Does nothing if the previous reading is too recent. `now` is the monotonic time in seconds.
        """
        elapsed_s = now - self._read_at
        if elapsed_s < MIN_INTERVAL_SECONDS:
            return
        usable_cpus = (cpu.usable_cpu_milli(probe, cgroups) or 0) / 1000
        cpuset, _ = cgroup.read_cpuset(probe, cgroups)
        busy_permille = self._busy_meter.measure_permille(probe, cpuset or ())
        previous_usage = self._quota_usage
        self._quota_usage = cgroup.quota_path_and_cpu_seconds_used(probe, cgroups)
        self._read_at = now
        if busy_permille is None or not usable_cpus:
            self.max_load_centi = math.inf
            return
        busy_cpus = usable_cpus * busy_permille / 1000
        # Also consider the cgroup's own CPU time: a container can exhaust its quota while the host's CPUs are nearly
        # idle.
        if previous_usage is not None and self._quota_usage is not None:
            previous_quota_file, previous_cpu_s = previous_usage
            quota_file, cpu_s = self._quota_usage
            if quota_file == previous_quota_file:
                busy_cpus = max(busy_cpus, (cpu_s - previous_cpu_s) / elapsed_s)
        # When all CPUs are busy, tasks may also be waiting, which CPU time does not show. Assume one waiting task, so
        # that the container can appear overloaded.
        if busy_cpus >= SATURATED_FRACTION * usable_cpus:
            busy_cpus = usable_cpus + 1
        self.max_load_centi = round(100 * busy_cpus)
