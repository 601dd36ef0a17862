"""Control groups: finds the groups of this process, and the limits of these groups and all their ancestors.

Version 1 has one hierarchy for each controller, version 2 one for all, and hybrid systems have both. A container sees
its own group at the root of the mount. So every level from the process's group to the root is read, and the lowest
limit applies. `cpu.shares` and `cpu.weight` are weights, not limits.

`survey` runs it as a probe; `cpu`, `memory`, `resizing` and `vitals/` use the limits.
"""

import math
import re
from bisect import bisect_left
from collections.abc import Iterator
from operator import itemgetter

import attrs

from ..access.probe import ProbeRun
from ..access.reader import first_lines, parse_int
from .mounts import Mount, read_mounts
from .platform import container_kind

# Limit of cgroup nesting, as a guard against invalid paths. No container runtime nests deeper.
LEVELS = 64
# Limit of lines read from /proc/self/cgroup, one per hierarchy. Version 1 has fewer controllers, so more are invalid.
HIERARCHIES = 64
# A memory limit of this size or more means unlimited. Kernels write about 2^63 or 2^64; no machine has 2^60 bytes.
UNLIMITED = 2**60
# The kernel reclaims active page cache too, but running programs need some, such as their code. Like MemAvailable,
# the free memory leaves a reserve for that: this share of the limit.
NEEDED_CACHE = 1 / 32
# Default period in cgroup v2, if cpu.max has only the quota.
PERIOD_MICROSECONDS = 100_000
# The kernel's defaults of cpu.shares (version 1) and cpu.weight (version 2).
DEFAULT_SHARES, DEFAULT_WEIGHT = 1024, 100
# The kernel's range of cpu.shares. The lowest value means that no CPU was requested.
MIN_SHARES, MAX_SHARES = 2, 262_144
# The mount point of version 2 on hybrid systems.
UNIFIED = "/sys/fs/cgroup/unified"
# Groups made by container runtimes. The weights of other groups (services, sessions) are not requests.
_OF_CONTAINERS = re.compile(r"/docker(?:/|-[0-9a-f]{12})|/libpod[-_]")
# Groups and variables of orchestrators that set a weight for every container, 1024 shares for one CPU.
_OF_ORCHESTRATORS = re.compile(r"kubepods|^/ecs/|^/mesos/")
ORCHESTRATORS = ("ECS_CONTAINER_METADATA_URI_V4", "ECS_CONTAINER_METADATA_URI", "MESOS_TASK_ID")
# Nomad sets this variable. Its weights are MHz, not CPUs.
NOMAD = "NOMAD_ALLOC_ID"
# Containers of a whole system. Their weights are priorities that an administrator chose, not requests of CPUs.
SYSTEM_CONTAINERS = frozenset({"lxc", "lxd", "incus", "systemd-nspawn", "openvz"})
ONLINE_CPUS = "/sys/devices/system/cpu/online"


@attrs.frozen
class Cgroups:
    """The cgroup directories of this process, from its own cgroup up to the root of the mount.

    `v1_dirs`: version 1, by controller. `v2_dirs`: version 2. `is_container`: a container runtime may have made the
    cgroups, so a CPU weight stands for a CPU request. `is_orchestrated`: an orchestrator sets a weight for every
    container, so even the default weight stands for a request.
    """

    version: int | None
    v1_dirs: dict[str, tuple[str, ...]]
    v2_dirs: tuple[str, ...]
    is_container: bool
    is_orchestrated: bool

    def version_and_dirs(self, controller: str) -> tuple[int, tuple[str, ...]]:
        """Returns the cgroup version of a controller, and its directories."""
        if controller in self.v1_dirs:
            return 1, self.v1_dirs[controller]
        return 2, self.v2_dirs


@attrs.frozen
class MemoryLimit:
    """The memory limit of one cgroup: its size in bytes, the file that has it, and the cgroup version."""

    size: int
    path: str
    version: int

    def free_bytes(self, probe: ProbeRun) -> int:
        """Returns the bytes that are left under the limit now. Most of the page cache counts as free."""
        level = self.path.rpartition("/")[0]
        usage = probe.read_int(f"{level}/memory.current" if self.version == 2 else f"{level}/memory.usage_in_bytes")
        if usage is None:
            return self.size
        text, prefix = probe.read_text(f"{level}/memory.stat"), "" if self.version == 2 else "total_"
        inactive, active = (_stat_file_value(text, prefix + key) or 0 for key in ("inactive_file", "active_file"))
        active += _stat_file_value(text, "slab_reclaimable") or 0  # cached file names and inodes; only version 2 has it
        used = max(0, usage - inactive - max(0, active - int(self.size * NEEDED_CACHE)))
        return max(0, self.size - used)


def detect(probe: ProbeRun) -> None:
    """Sets `cgroup_version`, and `cpu_guaranteed_milli` if a container has a share of CPU time."""
    groups = find_cgroups(probe)
    probe.set_label("cgroup_version", groups.version, "/proc/self/cgroup")
    kind, _ = container_kind(probe)
    orchestrated = groups.is_orchestrated or kind == "kubernetes" or any(map(probe.facades.environment, ORCHESTRATORS))
    requested = (groups.is_container and kind not in SYSTEM_CONTAINERS) or orchestrated
    if not requested or probe.facades.environment(NOMAD):
        return
    milli, source = _cpu_request_milli(probe, groups, orchestrated=orchestrated)
    if milli is not None:
        # A weight can imply more than the online CPUs, and more than the quota.
        online, quota = probe.read_range_list(ONLINE_CPUS), cpu_quota_milli(probe, groups)[0]
        probe.set_label("cpu_guaranteed_milli", min(milli, len(online or ()) * 1000 or milli, quota or milli), source)


def find_cgroups(probe: ProbeRun) -> Cgroups:
    """Finds the groups of this process by /proc/self/cgroup and the mounts, or at the usual paths."""
    table = read_mounts(probe)
    one: dict[str, tuple[str, ...]] = {}
    two: tuple[str, ...] = ()
    contained = orchestrated = False
    for line in first_lines(probe.read_text("/proc/self/cgroup") or "", HIERARCHIES):
        number, _, rest = line.partition(":")
        controllers, separator, path = rest.partition(":")
        if not separator or not number.isdigit():
            continue
        contained = contained or path == "/" or _OF_CONTAINERS.search(path) is not None
        orchestrated = orchestrated or _OF_ORCHESTRATORS.search(path) is not None
        if controllers == "":
            two = _dirs_up_to_mount(_v2_mount(probe, table), path)
        for controller in controllers.split(",") if controllers and not controllers.startswith("name=") else ():
            one[controller] = _dirs_up_to_mount(_v1_mount(probe, table, controller), path)
    if not two and not one:
        two = ("/sys/fs/cgroup",)
    return Cgroups(
        version=_cgroup_version(probe, one, two),
        v1_dirs=one,
        v2_dirs=two,
        is_container=contained,
        is_orchestrated=orchestrated,
    )


def cpu_quota_milli(probe: ProbeRun, groups: Cgroups) -> tuple[int | None, str]:
    """Returns the lowest CPU quota in thousandths of a CPU (None: unlimited), and the file that sets it."""
    version, levels = groups.version_and_dirs("cpu")
    return min(_cpu_quotas(probe, version, levels), key=itemgetter(0), default=(None, ""))


def cpu_seconds_under_quota(probe: ProbeRun, groups: Cgroups) -> tuple[str, float] | None:
    """Returns the file of the lowest CPU quota, and the CPU seconds that its cgroup has used; None if unknown."""
    (version, levels), path = groups.version_and_dirs("cpu"), cpu_quota_milli(probe, groups)[1]
    if not path:
        return None
    level = path.rpartition("/")[0]
    if version == 2:
        microseconds = _stat_file_value(probe.read_text(f"{level}/cpu.stat"), "usage_usec")
        return None if microseconds is None else (path, microseconds / 1e6)
    # Version 1 counts in the controller `cpuacct`, whose hierarchy may be mounted apart.
    counting = dict(zip(reversed(levels), reversed(groups.v1_dirs.get("cpuacct", ())), strict=False)).get(level)
    nanoseconds = probe.read_int(f"{counting}/cpuacct.usage") if counting else None
    return None if nanoseconds is None else (path, nanoseconds / 1e9)


def read_cpuset(probe: ProbeRun, groups: Cgroups) -> tuple[frozenset[int] | None, str]:
    """Returns the CPUs of the innermost cgroup with a non-empty cpuset, and the path of the file that lists them."""
    version, levels = groups.version_and_dirs("cpuset")
    names = ("cpuset.cpus.effective", "cpuset.cpus") if version == 2 else ("cpuset.effective_cpus", "cpuset.cpus")
    for level in levels:
        for name in names:
            cpus = probe.read_range_list(f"{level}/{name}")
            if cpus:
                return cpus, f"{level}/{name}"
    return None, ""


def memory_limits(probe: ProbeRun, groups: Cgroups) -> Iterator[MemoryLimit]:
    """Yields the memory limits of all groups of this process, and the known limits of invisible ancestors."""
    version, levels = groups.version_and_dirs("memory")
    name = "memory.max" if version == 2 else "memory.limit_in_bytes"
    for index, level in enumerate(levels):
        path = f"{level}/{name}"
        line = probe.read_line(path)
        if line is None or line == "max":
            continue
        limit = parse_int(line)
        if limit is None or limit <= 0:
            if limit != -1:
                probe.warn(path, f"expected a memory limit above 0, got {line[:40]!r}")
            continue
        # In version 1 without use_hierarchy, an ancestor limits only its own processes.
        flat = version == 1 and index > 0 and probe.read_line(f"{level}/memory.use_hierarchy") == "0"
        if limit < UNLIMITED and not flat:
            yield MemoryLimit(limit, path, version)
    if version == 1:
        yield from _v1_hierarchical_limit(probe, levels)


def _v1_hierarchical_limit(probe: ProbeRun, levels: tuple[str, ...]) -> Iterator[MemoryLimit]:
    """Yields the lowest limit of all ancestors in version 1, including those outside a container's view.

    The limit is in memory.stat of the innermost visible cgroup. The usage of other cgroups under this limit is unknown.
    """
    statistics = ((level, probe.read_text(f"{level}/memory.stat")) for level in levels)
    level, text = next(((level, text) for level, text in statistics if text is not None), (levels[0], None))
    limit = _stat_file_value(text, "hierarchical_memory_limit")
    if limit is not None and 0 < limit < UNLIMITED:
        yield MemoryLimit(limit, f"{level}/memory.stat", version=1)


def _stat_file_value(text: str | None, key: str) -> int | None:
    for line in (text or "").splitlines():
        name, _, value = line.partition(" ")
        if name == key:
            return parse_int(value)
    return None


def _cpu_request_milli(probe: ProbeRun, groups: Cgroups, *, orchestrated: bool) -> tuple[int | None, str]:
    """Returns the container's CPU request in milli-CPUs, derived from its cgroup weight, and the weight's file."""
    version, levels = groups.version_and_dirs("cpu")
    for level in levels:
        path = f"{level}/cpu.weight" if version == 2 else f"{level}/cpu.shares"
        value = probe.read_int(path)
        if value is None:
            continue
        default = value == (DEFAULT_WEIGHT if version == 2 else DEFAULT_SHARES)
        if value <= 0 or (default and not orchestrated):
            return None, path
        shares = _min_shares_for_weight(value) if version == 2 else value
        return (shares * 1000 // 1024 if shares > MIN_SHARES else None), path
    return None, ""


def _min_shares_for_weight(weight: int) -> int:
    """Returns the smallest `cpu.shares` value that a container runtime converts to this `cpu.weight`.

    There are two conversions: a linear one (runc before 1.3.2, crun before 1.23) and a newer curve through (1024, 100).
    A container cannot detect the runtime's version, so the smaller result is used as a lower bound.
    """
    by_line = MIN_SHARES + (weight - 1) * 262_142 // 9999
    by_curve = MIN_SHARES + bisect_left(range(MIN_SHARES, MAX_SHARES + 1), weight, key=_shares_to_weight)
    return min(by_line, by_curve)


def _shares_to_weight(shares: int) -> int:
    if shares <= MIN_SHARES:
        return 1
    exponent = math.log2(shares)
    return math.ceil(10 ** ((exponent * exponent + 125 * exponent) / 612 - 7 / 34))


def _cpu_quotas(probe: ProbeRun, version: int, levels: tuple[str, ...]) -> Iterator[tuple[int, str]]:
    """Yields the CPU quota of each level that has one, in thousandths of a CPU, and its file."""
    for level in levels:
        if version == 2:
            path = f"{level}/cpu.max"
            words = (probe.read_line(path) or "").split()
            if not words or words[0] == "max":
                continue
            quota, period = parse_int(words[0]), parse_int(words[1]) if len(words) > 1 else PERIOD_MICROSECONDS
        else:
            path = f"{level}/cpu.cfs_quota_us"
            quota = probe.read_int(path)
            if quota in (None, -1):
                continue
            period = probe.read_int(f"{level}/cpu.cfs_period_us") or PERIOD_MICROSECONDS
        if quota is None or period is None or quota <= 0 or period <= 0:
            probe.warn(path, "the CPU quota is ignored, because quota or period is not a number above 0")
        else:
            yield max(1, quota * 1000 // period), path


def _cgroup_version(probe: ProbeRun, one: dict[str, tuple[str, ...]], two: tuple[str, ...]) -> int | None:
    """Returns 1 if memory or CPU are in a version 1 hierarchy (also on hybrid systems), otherwise 2."""
    if "memory" in one or "cpu" in one:
        return 1
    if probe.exists("/sys/fs/cgroup/cgroup.controllers") or (two and probe.exists("/proc/self/cgroup")):
        return 2
    return 1 if probe.exists("/sys/fs/cgroup/memory") else None


def _v2_mount(probe: ProbeRun, table: list[Mount]) -> Mount:
    for mount in table:
        if mount.fs_type == "cgroup2":
            return mount
    hybrid = probe.exists(f"{UNIFIED}/cgroup.controllers") or probe.exists(f"{UNIFIED}/cgroup.procs")
    return Mount(UNIFIED if hybrid else "/sys/fs/cgroup")


def _v1_mount(probe: ProbeRun, table: list[Mount], controller: str) -> Mount:
    for mount in table:
        if mount.fs_type == "cgroup" and controller in mount.options:
            return mount
    for name in (controller, "cpu,cpuacct", "cpuacct,cpu"):
        if controller in name and probe.exists(f"/sys/fs/cgroup/{name}"):
            return Mount(f"/sys/fs/cgroup/{name}")
    return Mount(f"/sys/fs/cgroup/{controller}")


def _dirs_up_to_mount(mount: Mount, path: str) -> tuple[str, ...]:
    """Returns the directories from a group up to the root of its mount.

    `path`: from /proc/self/cgroup. The mount shows only what is under `mount.root`. For a path outside (`/../x`, moved
    after the namespace was created), only the root is returned.
    """
    root = mount.root.rstrip("/")
    if ".." in path.split("/") or not (path + "/").startswith(root + "/"):
        return (mount.point,)
    parts = [part for part in path[len(root) :].split("/") if part][:LEVELS]
    return tuple("/".join((mount.point, *parts[:depth])) for depth in range(len(parts), -1, -1))
