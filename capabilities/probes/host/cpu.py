"""Detects the CPUs: how many exist, how many this process may use, their topology, and their frequency."""

from collections.abc import Iterable
from operator import itemgetter
from typing import NamedTuple

from ..access.probe import ProbeRun
from ..access.reader import describe_error
from .cgroup import ONLINE_CPUS, Cgroups, cpu_quota_milli, find_cgroups, read_cpuset
from .cpuinfo import cpu_features, cpu_model_name, read_processors
from .system import kernel_major_minor, normalise_arch

CPU = "/sys/devices/system/cpu"
NODE = "/sys/devices/system/node"

# The highest number of CPUs that Linux supports (NR_CPUS). Larger results of sysconf and sched_getaffinity are cut off,
# because detection reads several files for each CPU.
MAX_CPUS = 8192

# Architectures that describe their hardware in a device tree, unless the machine has ACPI.
DEVICE_TREE_ARCHITECTURES = ("arm", "riscv")
ACPI = "/sys/firmware/acpi/tables"
# The first Linux version that counts CPU sockets correctly from a device tree. Older kernels report each cluster of
# cores as a socket. See the commit "arch_topology: Don't set cluster identifier as physical package identifier".
RELIABLE_PACKAGES_KERNEL = (5, 19)
# The sysfs files that together identify the package (socket) of a CPU. Most architectures have only the last file.
PACKAGE_FILES = ("drawer_id", "book_id", "physical_package_id")

# The range of plausible CPU frequencies in MHz. A value outside it is a placeholder or is in another unit.
SLOWEST_MHZ, FASTEST_MHZ = 50, 20_000


def detect_cpus(probe: ProbeRun) -> None:
    """Detects the number, topology, frequency, model and features of the CPUs, and sets `cpu_*` and `numa_*` labels."""
    if not probe.on_linux:
        _detect_on_non_linux(probe)
        return
    processors = read_processors(probe)
    arch = normalise_arch(probe.facades.uname().machine)
    allowed = _cpu_affinity(probe)
    online, source = _online_cpus(probe, frozenset(processor.number for processor in processors), allowed)
    probe.set_label("cpu_count", len(online) or None, source)
    probe.set_label("cpu_usable_milli", *_usable_millicpus_and_source(probe, find_cgroups(probe), online, allowed))
    numbers = _online_cpus_in_kernel_numbering(online, allowed)
    _set_topology_labels(probe, online, numbers, arch)
    _set_socket_count(probe, numbers, arch)
    _set_frequency_labels(probe, numbers)
    _set_numa_labels(probe)
    probe.set_label("cpu_model", cpu_model_name(probe, processors, arch), "/proc/cpuinfo")
    for name in sorted(cpu_features(probe, processors, arch)):
        probe.set_label(f"cpu_feature_{name}", True, "/proc/cpuinfo")


def _online_cpus(probe: ProbeRun, listed: frozenset[int], allowed: frozenset[int]) -> tuple[frozenset[int], str]:
    """Returns the ids of the online CPUs, and the file or call that gave them.

    If sysfs does not list them, falls back to /proc/cpuinfo (`listed`), the affinity mask (`allowed`) or sysconf. The
    largest of these sets wins, because each can omit CPUs, but never invents any. On Android, for example,
    /proc/cpuinfo shows one CPU of eight.
    """
    online = probe.read_range_list(ONLINE_CPUS)
    if online:
        return online, ONLINE_CPUS
    counted = frozenset(range(min(probe.facades.cpu_count() or 0, MAX_CPUS)))
    sources = ((listed, "/proc/cpuinfo"), (allowed, "sched_getaffinity"), (counted, "sysconf"))
    return max(sources, key=lambda source: len(source[0]))


def _cpu_affinity(probe: ProbeRun) -> frozenset[int]:
    """Returns the CPUs that this process may use; empty when unknown."""
    try:
        return frozenset(cpu for cpu in probe.facades.affinity() if cpu < MAX_CPUS)
    except OSError as error:
        probe.warn("sched_getaffinity", describe_error(error))
        return frozenset()


def _online_cpus_in_kernel_numbering(online: frozenset[int], allowed: frozenset[int]) -> frozenset[int]:
    """Returns the real ids of the online CPUs, as needed to read their sysfs files. The set is empty if unknown.

    In a container, LXCFS (which emulates parts of /proc and /sys) may renumber the CPUs in `online`. The affinity mask
    `allowed` always has the real ids, so it is used instead if it has the same size.
    """
    if not online or allowed <= online:
        return online
    return allowed if len(allowed) == len(online) else frozenset()


class CpuSets(NamedTuple):
    """The sets of CPU ids that determine which CPUs this process can use. A set is empty if it is unknown.

    `available`: the online CPUs within the cgroup's cpuset.
    `allowed`: the affinity mask.
    `isolated`: the CPUs that the boot parameter `isolcpus` excludes from normal scheduling.
    """

    available: frozenset[int] = frozenset()
    allowed: frozenset[int] = frozenset()
    isolated: frozenset[int] = frozenset()


def cpu_sets(probe: ProbeRun) -> CpuSets:
    allowed = _cpu_affinity(probe)
    online = _online_cpus_in_kernel_numbering(probe.read_range_list(ONLINE_CPUS) or frozenset(), allowed)
    in_cgroup, _ = read_cpuset(probe, find_cgroups(probe))
    available = online & in_cgroup if in_cgroup else online
    return CpuSets(available, allowed, probe.read_range_list(f"{CPU}/isolated") or frozenset())


def usable_cpu_milli(probe: ProbeRun, cgroups: Cgroups) -> int | None:
    """Returns how many milli-CPUs this process can use now, given its affinity, cpuset and quota; None if unknown."""
    return _usable_millicpus_and_source(
        probe, cgroups, probe.read_range_list(ONLINE_CPUS) or frozenset(), _cpu_affinity(probe)
    )[0]


def _usable_millicpus_and_source(
    probe: ProbeRun, cgroups: Cgroups, online: frozenset[int], allowed: frozenset[int]
) -> tuple[int | None, str]:
    """Returns how many milli-CPUs this process can use, and the file or call that sets that limit.

    The result is the minimum of the affinity mask (`allowed`), the cgroup's cpuset, the online CPUs and the cgroup's
    quota.
    """
    usable, source = allowed, "sched_getaffinity"
    # The affinity mask and the cpuset both use the kernel's CPU numbers, so they can be intersected.
    cpuset, cpuset_path = read_cpuset(probe, cgroups)
    if cpuset and (not usable or not usable <= cpuset):
        usable, source = _common_cpus_or_smaller_set_if_disjoint(usable, cpuset), cpuset_path
    # No more CPUs are usable than are online. Compare only the sizes of the sets: in a container, LXCFS may renumber
    # the online CPUs, so their ids need not match those in the affinity mask.
    if online and (not usable or (not usable <= online and len(online) <= len(usable))):
        usable, source = online, ONLINE_CPUS
    milli = len(usable) * 1000
    quota, quota_path = cpu_quota_milli(probe, cgroups)
    if quota is not None and (quota < milli or not milli):
        milli, source = quota, quota_path
    return milli or None, source


def _common_cpus_or_smaller_set_if_disjoint(first: frozenset[int], second: frozenset[int]) -> frozenset[int]:
    """Returns the intersection of two CPU sets or, if they have no CPU in common, the smaller non-empty set."""
    return first & second or min((first or second, second), key=len)


def _set_topology_labels(probe: ProbeRun, cpuinfo_numbers: frozenset[int], online: frozenset[int], arch: str) -> None:
    """Detects the number of physical cores, hyper-threading (SMT), and whether there are both fast and slow cores.

    `online` and `cpuinfo_numbers` both hold the online CPUs: with their ids in sysfs, and in /proc/cpuinfo.
    """
    # Map each logical CPU to an id of its physical core: the lowest CPU number on that core, or else (socket, core id).
    core_by_cpu: dict[int, object] = {}
    has_sibling_threads = False
    for cpu in sorted(online):
        topology = f"{CPU}/cpu{cpu}/topology"
        siblings = probe.read_range_list(f"{topology}/core_cpus_list")
        if not siblings:
            siblings = probe.read_range_list(f"{topology}/thread_siblings_list")
        core_id = probe.read_int(f"{topology}/core_id") if siblings is None else None
        if siblings:
            core_by_cpu[cpu] = min(siblings & online, default=cpu)
            has_sibling_threads = has_sibling_threads or len(siblings & online) > 1
        elif core_id is not None:
            core_by_cpu[cpu] = (probe.read_int(f"{topology}/physical_package_id"), core_id)

    if not core_by_cpu:
        _set_topology_from_cpuinfo(probe, cpuinfo_numbers)
    elif len(core_by_cpu) == len(online):
        core_count = len(set(core_by_cpu.values()))
        probe.set_label("cpu_physical", core_count, f"{CPU}/cpu*/topology")
        probe.set_label("cpu_smt", has_sibling_threads or core_count < len(online), f"{CPU}/cpu*/topology")
    if "cpu_smt" not in probe.labels:
        active = probe.read_sysfs(f"{CPU}/smt/active")
        probe.set_label("cpu_smt", {"0": False, "1": True}.get(active or ""), f"{CPU}/smt/active")
    _set_hybrid_core_labels(probe, online, core_by_cpu, arch)


def _set_socket_count(probe: ProbeRun, online: frozenset[int], arch: str) -> None:
    """Sets the label `cpu_sockets`, unless the kernel may be misreporting clusters of cores as separate sockets."""
    packages: set[tuple[int | None, ...]] = set()
    for cpu in sorted(online):
        # IBM mainframes group their sockets in "books" and "drawers", so all three ids are needed to identify a socket.
        ids = tuple(probe.read_int(f"{CPU}/cpu{cpu}/topology/{name}") for name in PACKAGE_FILES)
        package_id = ids[-1]
        if package_id is not None and package_id >= 0:
            packages.add(ids)
    if len(packages) > 1 and _may_report_core_clusters_as_sockets(probe, online, arch):
        return
    probe.set_label("cpu_sockets", len(packages) or None, f"{CPU}/cpu*/topology/physical_package_id")


def _may_report_core_clusters_as_sockets(probe: ProbeRun, online: frozenset[int], arch: str) -> bool:
    """Returns True if the kernel may report each cluster of CPU cores as a separate package (socket).

    This happens on systems with a device tree instead of ACPI: with kernels before 5.19, and with any kernel on 32-bit
    Arm. If the kernel's version is unknown, cores of different capacities are taken as a sign of clusters.
    """
    if not arch.startswith(DEVICE_TREE_ARCHITECTURES) or probe.exists(ACPI):
        return False
    release = kernel_major_minor(probe)
    capacities = {probe.read_int(f"{CPU}/cpu{cpu}/cpu_capacity") for cpu in sorted(online)} - {None}
    if arch == "arm":
        return True
    if release is not None:
        return release < RELIABLE_PACKAGES_KERNEL
    return len(capacities) > 1


def _set_topology_from_cpuinfo(probe: ProbeRun, online: frozenset[int]) -> None:
    """Sets the core, socket and SMT labels from /proc/cpuinfo, for x86 and s390x without topology files in sysfs."""
    processors = [processor for processor in read_processors(probe) if processor.number in online]
    # IBM mainframes group their sockets in "books" and "drawers", so all three ids are needed to identify a socket.
    packages = [
        tuple(processor.fields.get(name) for name in ("drawer id", "book id", "physical id"))
        for processor in processors
    ]
    cores = {
        (package, processor.fields.get("core id")) for package, processor in zip(packages, processors, strict=True)
    }
    if not cores or any(package[-1] is None or core is None for package, core in cores):
        return
    probe.set_label("cpu_physical", len(cores), "/proc/cpuinfo")
    probe.set_label("cpu_sockets", len(set(packages)), "/proc/cpuinfo")
    probe.set_label("cpu_smt", len(cores) < len(processors), "/proc/cpuinfo")


def _set_hybrid_core_labels(probe: ProbeRun, online: frozenset[int], cores: dict[int, object], arch: str) -> None:
    """Sets labels for whether the CPU has both performance and efficiency cores, and for the number of each.

    A core's kind is never guessed from whether the core has hyper-threading.
    """
    # On a hybrid Intel CPU, sysfs lists the performance cores under `cpu_core`, and the others under `cpu_atom`.
    fast = probe.read_range_list("/sys/devices/cpu_core/cpus")
    slow = probe.read_range_list("/sys/devices/cpu_atom/cpus")
    source = "/sys/devices/cpu_core, cpu_atom"
    is_hybrid = probe.exists("/sys/devices/cpu_core") and probe.exists("/sys/devices/cpu_atom")
    if not is_hybrid and not (fast and slow):
        # On other CPUs, tell fast from slow cores by `cpu_capacity`, the kernel's rating of each core's speed.
        source = f"{CPU}/cpu*/cpu_capacity"
        fast, slow = _fast_and_slow_cpus(probe, online)
        has_capacities = bool(slow)
        known_to_be_uniform = bool(online) and arch in ("amd64", "386", "s390x")
        if not has_capacities and not known_to_be_uniform:
            return
        is_hybrid = bool(fast)
    probe.set_label("cpu_hybrid", is_hybrid, source)
    if is_hybrid and fast and slow:
        probe.set_label("cpu_performance_cores", _physical_core_count(fast & online, cores) or None, source)
        probe.set_label("cpu_efficiency_cores", _physical_core_count(slow & online, cores) or None, source)


def _fast_and_slow_cpus(probe: ProbeRun, online: frozenset[int]) -> tuple[frozenset[int], frozenset[int]]:
    """Returns (fast CPUs, slow CPUs), where the slow CPUs are those with the lowest `cpu_capacity`.

    Both sets are empty if the capacity of any CPU is unknown.
    """
    capacities = {cpu: probe.read_int(f"{CPU}/cpu{cpu}/cpu_capacity") or 0 for cpu in sorted(online)}
    lowest = min(capacities.values(), default=0)
    if lowest <= 0:
        return frozenset(), frozenset()
    slow = frozenset(cpu for cpu, capacity in capacities.items() if capacity == lowest)
    return online - slow, slow


def _physical_core_count(cpus: Iterable[int], cores: dict[int, object]) -> int:
    """Returns the number of physical cores behind these logical CPUs. A CPU missing in `cores` counts as one core."""
    return len({cores.get(cpu, ("cpu", cpu)) for cpu in cpus})


def _set_frequency_labels(probe: ProbeRun, online: frozenset[int]) -> None:
    """Sets `cpu_max_mhz` and `cpu_base_mhz`, each to the highest value of any CPU."""
    policies = [f"{CPU}/cpufreq/{name}" for name in probe.list_dir(f"{CPU}/cpufreq") or () if name.startswith("policy")]
    policies = policies or [f"{CPU}/cpu{cpu}/cpufreq" for cpu in sorted(online)]
    maxima = [
        _read_mhz(probe, f"{path}/cpuinfo_max_freq") or _read_mhz(probe, f"{path}/scaling_max_freq")
        for path in policies
    ]
    bases = [_read_mhz(probe, f"{path}/base_frequency") for path in policies]
    if not any(bases):
        # The cpufreq driver reports no base frequency, so use the firmware's (ACPI) value, which is already in MHz.
        bases = [_read_mhz(probe, f"{CPU}/cpu{cpu}/acpi_cppc/nominal_freq", divisor=1) for cpu in sorted(online)]
    for key, readings in (("cpu_max_mhz", maxima), ("cpu_base_mhz", bases)):
        probe.set_label(key, *max(filter(None, readings), key=itemgetter(0), default=(None, "")))


def _read_mhz(probe: ProbeRun, path: str, divisor: int = 1000) -> tuple[int, str] | None:
    """Reads a frequency file, and returns (MHz, `path`), or None if the value is missing or implausible."""
    mhz = (probe.read_sysfs_int(path) or 0) // divisor
    return (mhz, path) if SLOWEST_MHZ <= mhz <= FASTEST_MHZ else None


def _set_numa_labels(probe: ProbeRun) -> None:
    """Sets the number of NUMA nodes, and the number of those that have CPUs.

    The two differ on machines with memory expanders or HBM, which appear as NUMA nodes without CPUs.
    """
    nodes = probe.read_range_list(f"{NODE}/online")
    if not nodes:
        names = probe.list_dir(NODE) or ()
        nodes = frozenset(int(name[4:]) for name in names if name.startswith("node") and name[4:].isdecimal())
    if not nodes:
        return
    probe.set_label("numa_nodes", len(nodes), f"{NODE}/online")
    with_cpus = probe.read_range_list(f"{NODE}/has_cpu")
    if with_cpus is None:
        # Without the `has_cpu` file, read the CPU list of each NUMA node.
        lists = {node: probe.read_range_list(f"{NODE}/node{node}/cpulist") for node in nodes}
        if any(cpus is None for cpus in lists.values()):
            return
        with_cpus = frozenset(node for node, cpus in lists.items() if cpus)
    probe.set_label("numa_cpu_nodes", len(with_cpus & nodes) or None, f"{NODE}/has_cpu")


def _detect_on_non_linux(probe: ProbeRun) -> None:
    count = probe.facades.cpu_count()
    basics = probe.facades.other_system()
    probe.set_label("cpu_count", count, "psutil")
    probe.set_label("cpu_usable_milli", count * 1000 if count else None, "psutil")
    probe.set_label("cpu_physical", basics.get("cpu_physical"), "psutil")
    probe.set_label("cpu_model", basics.get("cpu_model"), "sysctl")
