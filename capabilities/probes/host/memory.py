"""Detects memory: total, effective limit of all control groups, available memory, swap, huge pages."""

import re
from operator import itemgetter

from ..access.findings import Findings
from ..access.machine import Facades, is_linux
from ..access.reader import MIB, ProbeFiles, Reader, integer
from .cgroup import locate, memory_levels

KIB_PER_MIB = 1024
# Label -> directory under /sys/kernel/mm/hugepages.
HUGE_PAGES = {"hugepages_2m": "hugepages-2048kB", "hugepages_1g": "hugepages-1048576kB"}

MEMINFO = "/proc/meminfo"


def probe(reader: Reader, facades: Facades) -> Findings:
    """Sets `ram_*`, `swap_mb` and the vital `ram_available_mb` in MiB, and `hugepages_*` as numbers of pages."""
    findings = Findings("memory")
    if not is_linux(facades):
        return _foreign(findings, facades)
    files = ProbeFiles(reader, findings)
    sizes = meminfo(files)
    total = total_kib(files, sizes)
    available = available_kib(sizes, total)
    levels = list(memory_levels(files, locate(files)))
    limits = [(level.limit, level.path) for level in levels]
    if total is not None:
        findings.label("ram_mb", total // KIB_PER_MIB, MEMINFO)
    _limit(findings, total, *min(limits, key=itemgetter(0), default=(None, MEMINFO)))
    if available is not None:
        free = [(max(0, level.limit - level.used), level.path) for level in levels if level.used is not None]
        left, source = min([(available * 1024, MEMINFO), *free, *limits], key=itemgetter(0))
        findings.vital("ram_available_mb", left // MIB, source)
    swap = sizes.get("SwapTotal")
    if swap is not None:
        findings.label("swap_mb", swap // KIB_PER_MIB, MEMINFO)
    _huge_pages(files)
    return findings


def meminfo(files: ProbeFiles) -> dict[str, int]:
    """Returns the sizes in /proc/meminfo in KiB by name. Other lines and implausible numbers are skipped.

    A name can contain anything up to the colon, and some lines have no blank between name and value.
    """
    text = files.text(MEMINFO)
    if text is None:
        files.findings.warn(MEMINFO, "cannot be read: the memory of the machine is unknown")
        return {}
    sizes: dict[str, int] = {}
    for line in text.splitlines():
        name, separator, rest = line.partition(":")
        words = rest.split()
        if not separator or not words:
            continue
        value = integer(words[0])
        # Values above 2^53 KiB are negative numbers printed as unsigned ones.
        if value is not None and 0 <= value < 2**53:
            sizes.setdefault(name.strip(), value)
    return sizes


def total_kib(files: ProbeFiles, sizes: dict[str, int]) -> int | None:
    total = sizes.get("MemTotal")
    if total:
        return total
    if sizes or files.exists(MEMINFO):
        files.findings.warn(MEMINFO, "MemTotal is 0" if total == 0 else "no MemTotal that can be read")
    return None


def available_kib(sizes: dict[str, int], total: int | None) -> int | None:
    """Returns MemAvailable, or an estimate if it is missing or 0; None when unknown."""
    if total is None:
        return None
    available = sizes.get("MemAvailable")
    if available and available <= total:
        return available
    free = sizes.get("MemFree")
    if free is None or free > total:
        return None
    pages = sizes.get("Active(file)", 0) + sizes.get("Inactive(file)", 0)
    # Half of the reclaimable slab, like the kernel's own estimate.
    return min(total, free + pages + sizes.get("SReclaimable", 0) // 2)


def _limit(findings: Findings, total: int | None, limit_bytes: int | None, source: str) -> None:
    """Sets the effective memory limit: the machine's memory, or less."""
    limited = limit_bytes is not None and (total is None or limit_bytes < total * 1024)
    if limited and limit_bytes is not None:
        findings.label("ram_limit_mb", limit_bytes // MIB, source)
    elif total is not None:
        findings.label("ram_limit_mb", total // KIB_PER_MIB, MEMINFO)
    if limited or total is not None:
        findings.label("ram_limited", limited, source)


def _huge_pages(files: ProbeFiles) -> None:
    """Sets the huge pages of the whole machine. NUMA nodes without memory have no directory for them."""
    for key, directory in HUGE_PAGES.items():
        path = f"/sys/kernel/mm/hugepages/{directory}/nr_hugepages"
        count = files.integer(path)
        if count is not None and count >= 0:
            files.findings.label(key, count, path)


def _foreign(findings: Findings, facades: Facades) -> Findings:
    basics = facades.foreign()
    for key in ("ram_mb", "swap_mb"):
        findings.label(key, basics.get(key), "psutil")
    findings.label("ram_limit_mb", basics.get("ram_mb"), "psutil")
    if "ram_mb" in basics:
        findings.label("ram_limited", False, "psutil")
    findings.vital("ram_available_mb", basics.get("ram_available_mb"), "psutil")
    return findings


def machine_memory_mb(files: ProbeFiles) -> int | None:
    """Returns the main memory in MiB, which a unified GPU shares."""
    match = re.search(r"^MemTotal:\s*([0-9]{1,15}) kB", files.text("/proc/meminfo") or "", re.MULTILINE)
    total = integer(match[1]) if match is not None else None
    return total // 1024 if total else None
