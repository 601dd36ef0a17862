"""Finds the cgroups of this process, and the CPU and memory limits that they impose.

A limit can be set on the process's own cgroup or on any ancestor, so all visible ancestors are read, and the lowest
limit applies. A container sees its own cgroup at the root of the mount. `cpu.shares` and `cpu.weight` are relative
priorities, not limits.

cgroup v1 has one hierarchy for each controller, v2 has one for all, and hybrid systems have both.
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

# Maximum depth of nested cgroups, as a guard against invalid paths. No container runtime nests deeper.
MAX_DEPTH = 64
# Maximum number of lines to read from /proc/self/cgroup. Each line is one hierarchy, and real systems have fewer.
MAX_HIERARCHIES = 64
# A memory limit of this size or more means unlimited. Kernels write about 2^63 or 2^64; no machine has 2^60 bytes.
UNLIMITED_BYTES = 2**60
# When computing the free memory of a cgroup, keep this fraction of its limit in reserve for active page cache. The
# kernel could reclaim that cache, but running programs need some of it for their code. MemAvailable does similarly.
CACHE_RESERVE_FRACTION = 1 / 32
# The kernel's default period of a CPU quota. It is assumed if the cgroup's files give no period.
PERIOD_MICROSECONDS = 100_000
# The kernel's defaults of cpu.shares (version 1) and cpu.weight (version 2).
DEFAULT_SHARES, DEFAULT_WEIGHT = 1024, 100
# The kernel's range of `cpu.shares`. A container that requested no CPU gets the lowest value.
MIN_SHARES, MAX_SHARES = 2, 262_144
# The mount point of cgroup v2 on systems that also mount cgroup v1.
HYBRID_V2_MOUNT = "/sys/fs/cgroup/unified"
# Matches the cgroup paths that Docker and Podman create. There, the CPU weight tells how many CPUs the container
# requested. In the cgroup of a systemd service or login session, the weight is only a priority.
_CONTAINER_CGROUP = re.compile(r"/docker(?:/|-[0-9a-f]{12})|/libpod[-_]")
# Matches the cgroup paths of orchestrators that set a CPU weight for every container, at 1024 shares per CPU.
_ORCHESTRATOR_CGROUP = re.compile(r"kubepods|^/ecs/|^/mesos/")
# Environment variables that show that ECS or Mesos runs this container.
ORCHESTRATOR_VARIABLES = ("ECS_CONTAINER_METADATA_URI_V4", "ECS_CONTAINER_METADATA_URI", "MESOS_TASK_ID")
# An environment variable that shows that Nomad runs this process. Nomad derives the cgroup's CPU weight from MHz, so
# the weight cannot be converted to a number of CPUs.
NOMAD_VARIABLE = "NOMAD_ALLOC_ID"
# Kinds of containers that run a whole operating system. Their cgroup CPU weight is a priority that an administrator
# chose, so it does not tell how many CPUs the container requested.
SYSTEM_CONTAINERS = frozenset({"lxc", "lxd", "incus", "systemd-nspawn", "openvz"})
ONLINE_CPUS = "/sys/devices/system/cpu/online"


@attrs.frozen
class Cgroups:
    """The cgroup directories of this process, from its own cgroup up to the root of the mount.

    `v1_dirs`: the cgroup v1 directories, by controller.
    `v2_dirs`: the cgroup v2 directories.
    `is_container`: the cgroup's path suggests a container, such as one of Docker or Podman.
    `is_orchestrated`: the cgroup's path shows that Kubernetes, ECS or Mesos runs the container.
    """

    version: int | None
    v1_dirs: dict[str, tuple[str, ...]]
    v2_dirs: tuple[str, ...]
    is_container: bool
    is_orchestrated: bool

    def version_and_dirs(self, controller: str) -> tuple[int, tuple[str, ...]]:
        """Returns the cgroup version of a controller such as "cpu", and this process's directories for it."""
        if controller in self.v1_dirs:
            return 1, self.v1_dirs[controller]
        return 2, self.v2_dirs


@attrs.frozen
class MemoryLimit:
    """The memory limit of one cgroup: its size in bytes, the file that it was read from, and the cgroup version."""

    size: int
    path: str
    version: int

    def free_bytes(self, probe: ProbeRun) -> int:
        """Returns how many more bytes the cgroup can use under this limit. Most of the page cache counts as free."""
        directory = self.path.rpartition("/")[0]
        usage_file = "memory.current" if self.version == 2 else "memory.usage_in_bytes"
        usage = probe.read_int(f"{directory}/{usage_file}")
        if usage is None:
            return self.size

        stats = probe.read_text(f"{directory}/memory.stat")
        prefix = "" if self.version == 2 else "total_"
        inactive_cache = _stat_file_value(stats, f"{prefix}inactive_file") or 0
        active_cache = _stat_file_value(stats, f"{prefix}active_file") or 0
        # Cached file names and inodes can be reclaimed too. Only cgroup v2 reports their size.
        active_cache += _stat_file_value(stats, "slab_reclaimable") or 0
        reserve = int(self.size * CACHE_RESERVE_FRACTION)
        reclaimable = inactive_cache + max(0, active_cache - reserve)
        used = max(0, usage - reclaimable)
        return max(0, self.size - used)


def detect_cgroup_settings(probe: ProbeRun) -> None:
    """Detects the cgroup version, and how much CPU the surrounding container has requested, if any.

    Sets the labels `cgroup_version` and `cpu_guaranteed_milli`.
    """
    cgroups = find_cgroups(probe)
    probe.set_label("cgroup_version", cgroups.version, "/proc/self/cgroup")

    # Container runtimes store a CPU request as the cgroup's CPU weight. Elsewhere, the weight is not a number of CPUs.
    kind, _ = container_kind(probe)
    orchestrated = (
        cgroups.is_orchestrated or kind == "kubernetes" or any(map(probe.facades.environment, ORCHESTRATOR_VARIABLES))
    )
    weight_is_request = (cgroups.is_container and kind not in SYSTEM_CONTAINERS) or orchestrated
    if not weight_is_request or probe.facades.environment(NOMAD_VARIABLE):
        return
    milli, source = _cpu_request_milli(probe, cgroups, orchestrated=orchestrated)
    if milli is None:
        return

    # The container may have requested more CPUs than it can get, so cap the request at the online CPUs and the quota.
    if online := probe.read_range_list(ONLINE_CPUS):
        milli = min(milli, len(online) * 1000)
    quota, _ = cpu_quota_milli(probe, cgroups)
    if quota:
        milli = min(milli, quota)
    probe.set_label("cpu_guaranteed_milli", milli, source)


def find_cgroups(probe: ProbeRun) -> Cgroups:
    """Finds the cgroup directories of this process from /proc/self/cgroup and the mounts, or at the usual paths."""
    mounts = read_mounts(probe)
    v1_dirs: dict[str, tuple[str, ...]] = {}
    v2_dirs: tuple[str, ...] = ()
    is_container = False
    is_orchestrated = False
    for line in first_lines(probe.read_text("/proc/self/cgroup") or "", MAX_HIERARCHIES):
        # Each line is `<hierarchy id>:<controllers>:<path>`. The line for cgroup v2 lists no controllers.
        hierarchy_id, _, rest = line.partition(":")
        controllers, separator, path = rest.partition(":")
        if not separator or not hierarchy_id.isdigit():
            continue
        if path == "/" or _CONTAINER_CGROUP.search(path):
            is_container = True
        if _ORCHESTRATOR_CGROUP.search(path):
            is_orchestrated = True
        if controllers == "":
            v2_dirs = _cgroup_dir_and_ancestors(_find_cgroup_v2_mount(probe, mounts), path)
        elif not controllers.startswith("name="):
            for controller in controllers.split(","):
                v1_dirs[controller] = _cgroup_dir_and_ancestors(_find_cgroup_v1_mount(probe, mounts, controller), path)
    if not v2_dirs and not v1_dirs:
        v2_dirs = ("/sys/fs/cgroup",)
    return Cgroups(
        version=_cgroup_version(probe, v1_dirs, v2_dirs),
        v1_dirs=v1_dirs,
        v2_dirs=v2_dirs,
        is_container=is_container,
        is_orchestrated=is_orchestrated,
    )


def cpu_quota_milli(probe: ProbeRun, cgroups: Cgroups) -> tuple[int | None, str]:
    """Returns the lowest CPU quota in thousandths of a CPU (None: unlimited), and the file that sets it."""
    version, directories = cgroups.version_and_dirs("cpu")
    return min(_cpu_quotas(probe, version, directories), key=itemgetter(0), default=(None, ""))


def quota_path_and_cpu_seconds_used(probe: ProbeRun, cgroups: Cgroups) -> tuple[str, float] | None:
    """Reads how much CPU time the cgroup with the lowest CPU quota has used.

    Returns (path of the quota's file, CPU seconds), or None if there is no quota or the usage cannot be read.
    """
    version, directories = cgroups.version_and_dirs("cpu")
    _, path = cpu_quota_milli(probe, cgroups)
    if not path:
        return None
    directory = path.rpartition("/")[0]
    if version == 2:
        microseconds = _stat_file_value(probe.read_text(f"{directory}/cpu.stat"), "usage_usec")
        return None if microseconds is None else (path, microseconds / 1e6)
    # cgroup v1 reports CPU time in the `cpuacct` controller, which may have its own directory tree. Use the `cpuacct`
    # directory at the same depth as the directory that sets the quota.
    cpuacct_dirs = cgroups.v1_dirs.get("cpuacct", ())
    cpuacct_dir = dict(zip(reversed(directories), reversed(cpuacct_dirs), strict=False)).get(directory)
    nanoseconds = probe.read_int(f"{cpuacct_dir}/cpuacct.usage") if cpuacct_dir else None
    return None if nanoseconds is None else (path, nanoseconds / 1e9)


def read_cpuset(probe: ProbeRun, cgroups: Cgroups) -> tuple[frozenset[int] | None, str]:
    """Returns the CPUs of the innermost cgroup with a non-empty cpuset, and the path of the file that lists them."""
    version, directories = cgroups.version_and_dirs("cpuset")
    names = ("cpuset.cpus.effective", "cpuset.cpus") if version == 2 else ("cpuset.effective_cpus", "cpuset.cpus")
    for directory in directories:
        for name in names:
            cpus = probe.read_range_list(f"{directory}/{name}")
            if cpus:
                return cpus, f"{directory}/{name}"
    return None, ""


def memory_limits(probe: ProbeRun, cgroups: Cgroups) -> Iterator[MemoryLimit]:
    """Yields the memory limits of this process's cgroup and its ancestors.

    With cgroup v1, this includes the limit of ancestors that are not visible inside a container.
    """
    version, directories = cgroups.version_and_dirs("memory")
    name = "memory.max" if version == 2 else "memory.limit_in_bytes"
    for index, directory in enumerate(directories):
        path = f"{directory}/{name}"
        line = probe.read_line(path)
        if line is None or line == "max":
            continue
        limit = parse_int(line)
        if limit is None or limit <= 0:
            if limit != -1:
                probe.warn(path, f"expected a memory limit above 0, got {line[:40]!r}")
            continue
        # In cgroup v1, an ancestor with `use_hierarchy` turned off does not limit the cgroups below it.
        limits_only_itself = version == 1 and index > 0 and probe.read_line(f"{directory}/memory.use_hierarchy") == "0"
        if limit < UNLIMITED_BYTES and not limits_only_itself:
            yield MemoryLimit(limit, path, version)
    if version == 1:
        yield from _inherited_cgroup_v1_memory_limit(probe, directories)


def _inherited_cgroup_v1_memory_limit(probe: ProbeRun, directories: tuple[str, ...]) -> Iterator[MemoryLimit]:
    """Yields the effective cgroup v1 memory limit, which may come from a parent cgroup outside the container.

    The limit is read from memory.stat of the innermost readable cgroup. Other cgroups may share the limit, and their
    usage is unknown.
    """
    statistics = ((directory, probe.read_text(f"{directory}/memory.stat")) for directory in directories)
    directory, text = next(
        ((directory, text) for directory, text in statistics if text is not None), (directories[0], None)
    )
    limit = _stat_file_value(text, "hierarchical_memory_limit")
    if limit is not None and 0 < limit < UNLIMITED_BYTES:
        yield MemoryLimit(limit, f"{directory}/memory.stat", version=1)


def _stat_file_value(text: str | None, key: str) -> int | None:
    for line in (text or "").splitlines():
        name, _, value = line.partition(" ")
        if name == key:
            return parse_int(value)
    return None


def _cpu_request_milli(probe: ProbeRun, cgroups: Cgroups, *, orchestrated: bool) -> tuple[int | None, str]:
    """Computes how much CPU the container requested, from the CPU weight that its runtime gave to the cgroup.

    Returns (thousandths of a CPU, path of the weight's file). The amount is None if no request is found.
    """
    version, directories = cgroups.version_and_dirs("cpu")
    for directory in directories:
        path = f"{directory}/cpu.weight" if version == 2 else f"{directory}/cpu.shares"
        weight = probe.read_int(path)
        if weight is None:
            continue
        # The kernel's default weight usually means that nobody requested CPU. But an orchestrator such as Kubernetes
        # always sets the weight, so there the default value is a real request.
        is_default = weight == (DEFAULT_WEIGHT if version == 2 else DEFAULT_SHARES)
        if weight <= 0 or (is_default and not orchestrated):
            return None, path
        shares = _cpu_weight_to_min_shares(weight) if version == 2 else weight
        if shares <= MIN_SHARES:
            return None, path
        return shares * 1000 // 1024, path
    return None, ""


def _cpu_weight_to_min_shares(weight: int) -> int:
    """Converts a cgroup v2 `cpu.weight` back to cgroup v1 `cpu.shares`, choosing the lowest value that fits.

    Container runtimes convert shares to a weight in two ways. Older ones (runc before 1.3.2, crun before 1.23) use a
    linear formula. Newer ones use a curve that maps 1024 shares to a weight of 100. A container cannot tell which
    runtime started it, so both formulas are inverted, and the smaller result is returned.
    """
    by_line = MIN_SHARES + (weight - 1) * 262_142 // 9999
    by_curve = MIN_SHARES + bisect_left(range(MIN_SHARES, MAX_SHARES + 1), weight, key=_cpu_shares_to_weight)
    return min(by_line, by_curve)


def _cpu_shares_to_weight(shares: int) -> int:
    """Converts `cpu.shares` to `cpu.weight` with the formula of newer container runtimes."""
    if shares <= MIN_SHARES:
        return 1
    exponent = math.log2(shares)
    return math.ceil(10 ** ((exponent * exponent + 125 * exponent) / 612 - 7 / 34))


def _cpu_quotas(probe: ProbeRun, version: int, directories: tuple[str, ...]) -> Iterator[tuple[int, str]]:
    """Yields the CPU quota in milli-CPUs, and the path of its file, for each cgroup directory that sets a quota."""
    for directory in directories:
        if version == 2:
            path = f"{directory}/cpu.max"
            words = (probe.read_line(path) or "").split()
            if not words or words[0] == "max":
                continue
            quota, period = parse_int(words[0]), parse_int(words[1]) if len(words) > 1 else PERIOD_MICROSECONDS
        else:
            path = f"{directory}/cpu.cfs_quota_us"
            quota = probe.read_int(path)
            if quota in (None, -1):
                continue
            period = probe.read_int(f"{directory}/cpu.cfs_period_us") or PERIOD_MICROSECONDS
        if quota is None or period is None or quota <= 0 or period <= 0:
            probe.warn(path, "the CPU quota is ignored, because quota or period is not a number above 0")
        else:
            yield max(1, quota * 1000 // period), path


def _cgroup_version(probe: ProbeRun, v1_dirs: dict[str, tuple[str, ...]], v2_dirs: tuple[str, ...]) -> int | None:
    """Returns the cgroup version in use, or None if no cgroups are found.

    A system with both versions counts as v1 if its memory or CPU controller is in a v1 hierarchy.
    """
    if "memory" in v1_dirs or "cpu" in v1_dirs:
        return 1
    if probe.exists("/sys/fs/cgroup/cgroup.controllers") or (v2_dirs and probe.exists("/proc/self/cgroup")):
        return 2
    return 1 if probe.exists("/sys/fs/cgroup/memory") else None


def _find_cgroup_v2_mount(probe: ProbeRun, mounts: list[Mount]) -> Mount:
    for mount in mounts:
        if mount.fs_type == "cgroup2":
            return mount
    hybrid = probe.exists(f"{HYBRID_V2_MOUNT}/cgroup.controllers") or probe.exists(f"{HYBRID_V2_MOUNT}/cgroup.procs")
    return Mount(HYBRID_V2_MOUNT if hybrid else "/sys/fs/cgroup")


def _find_cgroup_v1_mount(probe: ProbeRun, mounts: list[Mount], controller: str) -> Mount:
    for mount in mounts:
        if mount.fs_type == "cgroup" and controller in mount.options:
            return mount
    for name in (controller, "cpu,cpuacct", "cpuacct,cpu"):
        if controller in name and probe.exists(f"/sys/fs/cgroup/{name}"):
            return Mount(f"/sys/fs/cgroup/{name}")
    return Mount(f"/sys/fs/cgroup/{controller}")


def _cgroup_dir_and_ancestors(mount: Mount, path: str) -> tuple[str, ...]:
    """Returns the directory of a cgroup, followed by its parent directories up to the mount point.

    `path` is the cgroup's path from /proc/self/cgroup. If the cgroup lies outside the mount, only the mount point is
    returned. For example, a process that was moved out of its cgroup namespace has a path such as `/../x`.
    """
    root = mount.root.rstrip("/")
    if ".." in path.split("/") or not (path + "/").startswith(root + "/"):
        return (mount.point,)
    parts = [part for part in path[len(root) :].split("/") if part][:MAX_DEPTH]
    return tuple("/".join((mount.point, *parts[:depth])) for depth in range(len(parts), -1, -1))
