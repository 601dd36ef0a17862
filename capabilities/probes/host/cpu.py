"""Detects processors: their number, how many may be used, topology, and frequency."""

from collections.abc import Iterable

from ..access.findings import Findings
from ..access.machine import Facades, is_linux
from ..access.reader import NOT_FOR_THIS_DEVICE, ProbeFiles, Reader, reason
from .cgroup import cpu_quota_milli, cpuset, locate
from .cpuinfo import features, model, processors
from .system import architecture, release_numbers

CPU = "/sys/devices/system/cpu"
NODE = "/sys/devices/system/node"
ONLINE = f"{CPU}/online"

# Limit of CPUs, as in the kernel (NR_CPUS). Each needs reads of several files, so invalid larger answers are ignored.
MOST_CPUS = 8192

# Architectures with a device tree (unless they have ACPI), and the first kernel that does not report clusters as
# packages (Linux commit "arch_topology: Don't set cluster identifier as physical package identifier").
TREE_ARCHITECTURES = ("arm", "riscv")
ACPI = "/sys/firmware/acpi/tables"
PACKAGES_SINCE = (5, 19)
# Files that together name the processor package of a CPU. Most architectures have only the last one.
PACKAGE_FILES = ("drawer_id", "book_id", "physical_package_id")

# Plausible frequencies in MHz. Other values are placeholders or have another unit.
SLOWEST_MHZ, FASTEST_MHZ = 50, 20_000


def probe(reader: Reader, facades: Facades) -> Findings:
    """Sets all labels `cpu_*` (except `cpu_guaranteed_milli`) and `numa_*`."""
    findings = Findings("cpu")
    if not is_linux(facades):
        return _foreign(findings, facades)
    files = ProbeFiles(reader, findings)
    blocks = processors(files)
    arch = architecture(facades.uname().machine)
    allowed = _affinity(files, facades)
    online, source = _online(files, facades, frozenset(block.number for block in blocks), allowed)
    findings.label("cpu_count", len(online) or None, source)
    _usable(files, online, allowed)
    numbers = _kernel_numbers(online, allowed)
    _topology(files, online, numbers, arch)
    _sockets(files, facades, numbers, arch)
    _frequency(files, numbers)
    _numa(files)
    findings.label("cpu_model", model(files, blocks, arch), "/proc/cpuinfo")
    for name in sorted(features(files, blocks, arch)):
        findings.label(f"cpu_feature_{name}", True, "/proc/cpuinfo")
    return findings


def _online(
    files: ProbeFiles, facades: Facades, listed: frozenset[int], allowed: frozenset[int]
) -> tuple[frozenset[int], str]:
    """Returns the online CPUs and their source: the kernel's list, otherwise the source with most CPUs.

    /proc/cpuinfo, affinity and sysconf can show fewer CPUs, never more. On Android, cpuinfo shows one of eight.
    """
    online = files.members(ONLINE)
    if online:
        return online, ONLINE
    counted = frozenset(range(min(facades.cpu_count() or 0, MOST_CPUS)))
    sources = ((listed, "/proc/cpuinfo"), (allowed, "sched_getaffinity"), (counted, "sysconf"))
    return max(sources, key=lambda source: len(source[0]))


def _affinity(files: ProbeFiles, facades: Facades) -> frozenset[int]:
    """Returns the CPUs that this process may use; empty when unknown."""
    try:
        return frozenset(cpu for cpu in facades.affinity() if cpu < MOST_CPUS)
    except OSError as error:
        files.findings.warn("sched_getaffinity", reason(error))
        return frozenset()


def _kernel_numbers(online: frozenset[int], allowed: frozenset[int]) -> frozenset[int]:
    """Returns the online CPUs in the kernel's numbering, which the per-CPU sysfs files use; empty when unknown.

    In a container, LXCFS renumbers the `online` list, but not the affinity mask (`allowed`) or the per-CPU files.
    """
    if not online or allowed <= online:
        return online
    return allowed if len(allowed) == len(online) else frozenset()


def _usable(files: ProbeFiles, online: frozenset[int], allowed: frozenset[int]) -> None:
    """Sets `cpu_usable_milli`: the minimum of CPU affinity, cgroup cpuset and cgroup quota.

    Affinity and cpuset use the kernel's CPU numbers, so they are intersected. The online list can have other numbers:
    LXCFS renumbers it in containers but not the affinity. If a set is not part of that list, only its size counts.
    """
    groups = locate(files)
    usable, source = allowed, "sched_getaffinity"
    by_set, set_path = cpuset(files, groups)
    if by_set and (not usable or not usable <= by_set):
        usable, source = _tighter(usable, by_set), set_path
    if online and (not usable or (not usable <= online and len(online) <= len(usable))):
        usable, source = online, ONLINE
    milli = len(usable) * 1000
    quota, quota_path = cpu_quota_milli(files, groups)
    if quota is not None and (quota < milli or not milli):
        milli, source = quota, quota_path
    files.findings.label("cpu_usable_milli", milli or None, source)


def _tighter(first: frozenset[int], second: frozenset[int]) -> frozenset[int]:
    """Returns the intersection of two CPU sets or, if they have no CPU in common, the smaller non-empty set."""
    return first & second or min((first or second, second), key=len)


def _topology(files: ProbeFiles, listed: frozenset[int], online: frozenset[int], arch: str) -> None:
    """Sets cores, SMT and hybrid cores of the online CPUs. `listed`: their numbers in /proc/cpuinfo."""
    cores: dict[int, object] = {}
    threads = 0
    for cpu in sorted(online):
        base = f"{CPU}/cpu{cpu}/topology"
        siblings = files.members(f"{base}/core_cpus_list") or files.members(f"{base}/thread_siblings_list")
        core = files.integer(f"{base}/core_id") if siblings is None else None
        if siblings:
            shared = siblings & online
            cores[cpu] = min(shared, default=cpu)
            threads = max(threads, len(shared))
        elif core is not None:
            cores[cpu] = (files.integer(f"{base}/physical_package_id"), core)
    if not cores:
        _topology_by_cpuinfo(files, listed)
    elif len(cores) == len(online):
        count = len(set(cores.values()))
        files.findings.label("cpu_physical", count, f"{CPU}/cpu*/topology")
        files.findings.label("cpu_smt", max(threads, 2 if count < len(online) else 1) > 1, f"{CPU}/cpu*/topology")
    if "cpu_smt" not in files.findings.labels:
        active = files.line(f"{CPU}/smt/active", quiet=NOT_FOR_THIS_DEVICE)
        files.findings.label("cpu_smt", {"0": False, "1": True}.get(active or ""), f"{CPU}/smt/active")
    _hybrid(files, online, cores, arch)


def _sockets(files: ProbeFiles, facades: Facades, online: frozenset[int], arch: str) -> None:
    """Sets the number of processor packages, if the kernel's files are reliable.

    On systems with a device tree, kernels before 5.19 report clusters as packages, and on 32-bit Arm later ones too. So
    more than one package is accepted only from later kernels, or with ACPI. IBM Z numbers the packages of each book.
    """
    packages: set[tuple[int | None, ...]] = set()
    for cpu in sorted(online):
        package = tuple(files.integer(f"{CPU}/cpu{cpu}/topology/{name}") for name in PACKAGE_FILES)
        if package[-1] is not None and package[-1] >= 0:
            packages.add(package)
    if len(packages) > 1 and arch.startswith(TREE_ARCHITECTURES) and not files.exists(ACPI):
        release = release_numbers(files, facades)
        capacities = {files.integer(f"{CPU}/cpu{cpu}/cpu_capacity") for cpu in sorted(online)} - {None}
        if arch == "arm" or (release < PACKAGES_SINCE if release is not None else len(capacities) > 1):
            return
    files.findings.label("cpu_sockets", len(packages) or None, f"{CPU}/cpu*/topology/physical_package_id")


def _topology_by_cpuinfo(files: ProbeFiles, online: frozenset[int]) -> None:
    """Sets the topology from /proc/cpuinfo, for x86 and s390x without topology files."""
    blocks = [block for block in processors(files) if block.number in online]
    # IBM Z numbers sockets per book, and books per drawer.
    packages = [tuple(block.fields.get(name) for name in ("drawer id", "book id", "physical id")) for block in blocks]
    pairs = {(package, block.fields.get("core id")) for package, block in zip(packages, blocks, strict=True)}
    if not pairs or any(package[-1] is None or core is None for package, core in pairs):
        return
    files.findings.label("cpu_physical", len(pairs), "/proc/cpuinfo")
    files.findings.label("cpu_sockets", len(set(packages)), "/proc/cpuinfo")
    files.findings.label("cpu_smt", len(pairs) < len(blocks), "/proc/cpuinfo")


def _hybrid(files: ProbeFiles, online: frozenset[int], cores: dict[int, object], arch: str) -> None:
    """Detects two kinds of cores: by Intel's two PMUs, or by different capacities. SMT is not used as evidence."""
    fast = files.members("/sys/devices/cpu_core/cpus")
    slow = files.members("/sys/devices/cpu_atom/cpus")
    source = "/sys/devices/cpu_core, cpu_atom"
    both = files.exists("/sys/devices/cpu_core") and files.exists("/sys/devices/cpu_atom")
    if not both and not (fast and slow):
        source = f"{CPU}/cpu*/cpu_capacity"
        fast, slow = _by_capacity(files, online)
        # Without capacities, only these architectures are known to have one kind of core.
        if not slow and not (online and arch in ("amd64", "386", "s390x")):
            return
        both = bool(fast)
    files.findings.label("cpu_hybrid", both, source)
    if both and fast and slow:
        files.findings.label("cpu_performance_cores", _core_count(fast & online, cores) or None, source)
        files.findings.label("cpu_efficiency_cores", _core_count(slow & online, cores) or None, source)


def _by_capacity(files: ProbeFiles, online: frozenset[int]) -> tuple[frozenset[int], frozenset[int]]:
    """Returns (fast CPUs, slow CPUs); slow CPUs have the lowest `cpu_capacity`. Both are empty if any is unknown."""
    capacities = {cpu: files.integer(f"{CPU}/cpu{cpu}/cpu_capacity") or 0 for cpu in sorted(online)}
    least = min(capacities.values(), default=0)
    if least <= 0:
        return frozenset(), frozenset()
    slow = frozenset(cpu for cpu, capacity in capacities.items() if capacity == least)
    return online - slow, slow


def _core_count(cpus: Iterable[int], cores: dict[int, object]) -> int:
    """Returns the number of physical cores behind these logical CPUs. A CPU missing in `cores` counts as one core."""
    return len({cores.get(cpu, ("cpu", cpu)) for cpu in cpus})


def _frequency(files: ProbeFiles, online: frozenset[int]) -> None:
    """Sets maximum and base frequency of the fastest online CPU. cpufreq uses kHz, CPPC uses MHz."""
    fastest: dict[str, tuple[int, str]] = {}

    def note(key: str, path: str, divisor: int) -> bool:
        value = files.integer(path, quiet=NOT_FOR_THIS_DEVICE)
        mhz = value // divisor if value is not None else 0
        if not SLOWEST_MHZ <= mhz <= FASTEST_MHZ:
            return False
        if key not in fastest or mhz > fastest[key][0]:
            fastest[key] = mhz, path
        return True

    policies = [name for name in files.listing(f"{CPU}/cpufreq") or () if name.startswith("policy")]
    bases = [f"{CPU}/cpufreq/{policy}" for policy in policies]
    bases.extend(f"{CPU}/cpu{cpu}/cpufreq" for cpu in sorted(online) if not policies)
    for base in bases:
        if not note("cpu_max_mhz", f"{base}/cpuinfo_max_freq", 1000):
            note("cpu_max_mhz", f"{base}/scaling_max_freq", 1000)
        note("cpu_base_mhz", f"{base}/base_frequency", 1000)
    if "cpu_base_mhz" not in fastest:
        for cpu in sorted(online):
            note("cpu_base_mhz", f"{CPU}/cpu{cpu}/acpi_cppc/nominal_freq", 1)
    for key, (mhz, path) in fastest.items():
        files.findings.label(key, mhz, path)


def _numa(files: ProbeFiles) -> None:
    """Sets the number of NUMA nodes, and of those with CPUs. Memory expanders and HBM are nodes without CPUs."""
    nodes = files.members(f"{NODE}/online")
    if not nodes:
        names = files.listing(NODE) or ()
        nodes = frozenset(int(name[4:]) for name in names if name.startswith("node") and name[4:].isdecimal())
    if not nodes:
        return
    files.findings.label("numa_nodes", len(nodes), f"{NODE}/online")
    with_cpus = files.members(f"{NODE}/has_cpu")
    if with_cpus is None:
        lists = {node: files.members(f"{NODE}/node{node}/cpulist") for node in nodes}
        if any(cpus is None for cpus in lists.values()):
            return
        with_cpus = frozenset(node for node, cpus in lists.items() if cpus)
    files.findings.label("numa_cpu_nodes", len(with_cpus & nodes) or None, f"{NODE}/has_cpu")


def _foreign(findings: Findings, facades: Facades) -> Findings:
    count = facades.cpu_count()
    basics = facades.foreign()
    findings.label("cpu_count", count, "psutil")
    findings.label("cpu_usable_milli", count * 1000 if count else None, "psutil")
    findings.label("cpu_physical", basics.get("cpu_physical"), "psutil")
    findings.label("cpu_model", basics.get("cpu_model"), "sysctl")
    return findings
