"""Detects memory: total, effective limit of all control groups, available memory, swap, huge pages.

`survey` runs it as a probe; `vitals/sampler` and the GPU probes read sizes with it.
"""

import re
from collections.abc import Mapping, Sequence
from operator import itemgetter

from ..access.probe import ANY_ERROR, ProbeRun
from ..access.reader import MIB
from .cgroup import MemoryLimit, find_cgroups, memory_limits
from .mounts import read_mounts
from .platform import container_kind

MEMINFO = "/proc/meminfo"
ZFS_CACHE = "/proc/spl/kstat/zfs/arcstats"
# Label -> directory under /sys/kernel/mm/hugepages.
HUGE_PAGES = {"hugepages_2m": "hugepages-2048kB", "hugepages_1g": "hugepages-1048576kB"}

# The lines of /proc/meminfo that are used. Some have no blank after the colon. A number of more than 15 digits is a
# negative one, printed as unsigned.
_SIZE = re.compile(
    r"^(MemTotal|MemFree|MemAvailable|SwapTotal|(?:Active|Inactive)\(file\)|SReclaimable):[ \t]*([0-9]{1,15})(?!\S)",
    re.MULTILINE,
)
# Lines of `ZFS_CACHE` have a name, the number of a type, and a value.
_ZFS_SIZE = re.compile(r"^(size|c_min)[ \t]+[0-9]+[ \t]+([0-9]{1,18})(?!\S)", re.MULTILINE)


def detect(probe: ProbeRun) -> None:
    """Sets `ram_*`, `swap_mb` and the vital `ram_available_mb` in MiB, and `hugepages_*` as numbers of pages."""
    if not probe.on_linux:
        _detect_on_non_linux(probe)
        return
    sizes, limits = read_meminfo(probe), list(memory_limits(probe, find_cgroups(probe)))
    total = sizes.get("MemTotal")
    if probe.read_text(MEMINFO) is None:
        probe.warn(MEMINFO, "cannot be read, so the memory of the machine is unknown")
    if not total and probe.exists(MEMINFO):
        probe.warn(MEMINFO, "MemTotal is 0" if total == 0 else "MemTotal is missing or invalid")
    if "SwapTotal" in sizes:
        probe.set_label("swap_mb", sizes["SwapTotal"] // MIB, MEMINFO)
    set_ram_labels(probe, total, limits)
    set_available_memory(probe, sizes, limits, has_zfs=has_own_zfs_cache(probe))
    _set_huge_page_labels(probe)


def read_meminfo(probe: ProbeRun) -> dict[str, int]:
    """Returns the sizes in /proc/meminfo in bytes, by name. If a name appears twice, the first line wins."""
    return {name: int(kib) * 1024 for name, kib in reversed(_SIZE.findall(probe.read_text(MEMINFO) or ""))}


def machine_memory_mb(probe: ProbeRun) -> int | None:
    """Returns the main memory in MiB, which a unified GPU shares."""
    total = read_meminfo(probe).get("MemTotal")
    return total // MIB if total else None


def set_available_memory(
    probe: ProbeRun, sizes: Mapping[str, int], limits: Sequence[MemoryLimit], *, has_zfs: bool
) -> None:
    """Sets the vital `ram_available_mb`: the available memory of the machine, or less under a cgroup's limit."""
    available = _available_bytes(sizes)
    if available is not None:
        available = min(sizes["MemTotal"], available + (_shrinkable_zfs_cache(probe) if has_zfs else 0))
        bounds = [(available, MEMINFO), *((limit.free_bytes(probe), limit.path) for limit in limits)]
        free, source = min(bounds, key=itemgetter(0))
        probe.set_vital("ram_available_mb", free // MIB, source)


def has_own_zfs_cache(probe: ProbeRun) -> bool:
    """Returns False in LXC, where /proc/meminfo is the container's, but the cache is the host's."""
    if not probe.exists(ZFS_CACHE) or container_kind(probe)[0] == "lxc":
        return False
    return not any(mount.fs_type == "fuse.lxcfs" and mount.point == MEMINFO for mount in read_mounts(probe))


def _shrinkable_zfs_cache(probe: ProbeRun) -> int:
    """Returns the bytes of ZFS's cache (ARC) above its minimum. ZFS frees them on demand; MemAvailable omits them."""
    sizes = dict(_ZFS_SIZE.findall(probe.read_text(ZFS_CACHE, quiet=ANY_ERROR) or ""))
    return max(0, int(sizes["size"]) - int(sizes["c_min"])) if len(sizes) == 2 else 0


def _available_bytes(sizes: Mapping[str, int]) -> int | None:
    """Returns MemAvailable, or an estimate if it is missing or 0; None when unknown."""
    total, available, free = sizes.get("MemTotal"), sizes.get("MemAvailable"), sizes.get("MemFree")
    if not total:
        return None
    if available and available <= total:
        return available
    if free is None or free > total:
        return None
    pages = sizes.get("Active(file)", 0) + sizes.get("Inactive(file)", 0)
    # Half of the reclaimable slab, like the kernel's own estimate.
    return min(total, free + pages + sizes.get("SReclaimable", 0) // 2)


def set_ram_labels(probe: ProbeRun, total: int | None, limits: Sequence[MemoryLimit]) -> None:
    """Sets the machine's memory (`total`, in bytes) and the effective memory limit, which may be less."""
    if total:
        probe.set_label("ram_mb", total // MIB, MEMINFO)
    lowest = min(limits, key=lambda limit: limit.size, default=None)
    if lowest is not None and (not total or lowest.size < total):
        probe.set_label("ram_limit_mb", lowest.size // MIB, lowest.path)
        probe.set_label("ram_limited", True, lowest.path)
    elif total:
        probe.set_label("ram_limit_mb", total // MIB, MEMINFO)
        probe.set_label("ram_limited", False, MEMINFO if lowest is None else lowest.path)


def _set_huge_page_labels(probe: ProbeRun) -> None:
    """Sets the huge pages of the whole machine. NUMA nodes without memory have no directory for them."""
    for key, directory in HUGE_PAGES.items():
        path = f"/sys/kernel/mm/hugepages/{directory}/nr_hugepages"
        count = probe.read_int(path)
        if count is not None and count >= 0:
            probe.set_label(key, count, path)


def _detect_on_non_linux(probe: ProbeRun) -> None:
    basics = probe.facades.other_system()
    for key in ("ram_mb", "swap_mb"):
        probe.set_label(key, basics.get(key), "psutil")
    probe.set_label("ram_limit_mb", basics.get("ram_mb"), "psutil")
    if "ram_mb" in basics:
        probe.set_label("ram_limited", False, "psutil")
    probe.set_vital("ram_available_mb", basics.get("ram_available_mb"), "psutil")
