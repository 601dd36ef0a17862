"""Reads basic facts with psutil and sysctl. Imported only on systems without /proc and /sys.

Probes call it as `facades.other_system`.
"""

import contextlib
import ctypes
import ctypes.util
import functools
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil

from ...support.interpreter import python_executable
from ...values.values import CapValue
from . import programs
from .reader import MIB, parse_int

# Size in bytes of the buffer for a sysctl value. The values that this module reads are shorter.
SYSCTL_BUFFER_BYTES = 1024
# Maps macOS's memory pressure levels (1 normal, 2 warning, 4 critical) to the values that shoal reports as `pressure`.
PRESSURE_LEVELS: dict[int | None, str] = {1: "none", 2: "medium", 4: "high"}


def read_basic_facts() -> dict[str, CapValue]:
    """Returns the CPU, memory, load and power facts of a non-Linux machine, by name. Omits unknown facts.

    The keys are names of labels and vitals (changing measurements), plus `apple_silicon`.
    """
    facts: dict[str, CapValue] = {}

    def record_fact(key: str, read: Callable[[], CapValue | None]) -> None:
        # psutil fails in many ways on rare systems, so each fact is read separately.
        with contextlib.suppress(Exception):
            if (value := read()) is not None:
                facts[key] = value

    record_fact("cpu_physical", lambda: psutil.cpu_count(logical=False))
    record_fact("ram_mb", lambda: psutil.virtual_memory().total // MIB)
    record_fact("ram_available_mb", lambda: psutil.virtual_memory().available // MIB)
    record_fact("swap_mb", lambda: psutil.swap_memory().total // MIB)
    record_fact("load1_centi", lambda: int(psutil.getloadavg()[0] * 100))
    battery = _read_battery()
    facts["battery"] = battery is not None
    if battery is None:
        facts["power_source"] = "ac"
    else:
        percent, is_plugged_in = battery
        facts["power_source"] = "ac" if is_plugged_in else "battery"
        facts["battery_percent"] = percent
    if sys.platform == "darwin":
        record_fact("cpu_model", lambda: sysctl_text("machdep.cpu.brand_string"))
        record_fact("apple_silicon", lambda: sysctl_number("hw.optional.arm64") == 1 or None)
        record_fact("pressure", lambda: PRESSURE_LEVELS.get(sysctl_number("kern.memorystatus_vm_pressure_level")))
        record_fact("kernel", lambda: sysctl_text("kern.osrelease"))
        record_fact("distro_version", lambda: sysctl_text("kern.osproductversion"))
    return facts


def find_processes(names: re.Pattern[str]) -> Iterator[dict[str, Any]]:
    """Yields the fields of a `Process` for each process whose name matches `names`.

    On macOS, only the processes of the agent's user can be inspected.
    """
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if not names.fullmatch(process.name()):
                continue
            # Before psutil 6.0, `net_connections` was called `connections`.
            list_connections = getattr(process, "net_connections", None) or getattr(process, "connections")  # noqa: B009
            parent = process.parent()
            sockets = list_connections("tcp")
            yield {
                "pid": str(process.pid),
                "parent": str(process.ppid()),
                "parent_name": "" if parent is None else parent.name(),
                "arguments": process.cmdline(),
                "environ": process.environ(),
                "addresses": [tuple(sock.laddr) for sock in sockets if sock.status == psutil.CONN_LISTEN],
            }


def boot_session_id() -> str:
    """Returns an id that changes at each boot, or "" if the system has none.

    Prefers the kernel's boot UUID. The boot time is only a fallback, because setting the clock changes the boot time.
    """
    with contextlib.suppress(Exception):
        return sysctl_text("kern.bootsessionuuid") or f"booted at {psutil.boot_time():.0f}"
    return ""


def metal_memory_mb() -> int | None:
    """Returns how many MiB the GPU of a Mac may use, or None if unknown.

    A limit that an administrator has set with sysctl overrides Metal's default.
    """
    return sysctl_number("iogpu.wired_limit_mb") or _default_metal_memory_limit_mb()


@functools.cache
def _default_metal_memory_limit_mb() -> int | None:
    """Runs `metal.py` in a subprocess to get Metal's default GPU memory limit. Returns None if that is not possible."""
    try:
        result = programs.run([python_executable(), "-I", str(Path(__file__).with_name("metal.py"))])
    except OSError:
        return None
    return (parse_int(result.output) or 0) // MIB or None


def _read_battery() -> tuple[int, bool] | None:
    """Returns the battery's charge in percent, and whether the machine is on mains power.

    Returns None if there is no battery, or if psutil fails.
    """
    try:
        battery = psutil.sensors_battery()
    except Exception:  # noqa: BLE001 - whatever psutil raises, the fact is unknown
        return None
    if battery is None:
        return None
    return max(0, min(100, int(battery.percent))), battery.power_plugged is not False


def sysctl_text(name: str) -> str | None:
    """Returns a sysctl value as text, or None if the value cannot be read."""
    value = _sysctl(name)
    return None if value is None else value.rstrip(b"\0").decode("utf-8", "replace")


def sysctl_number(name: str) -> int | None:
    value = _sysctl(name)
    return None if value is None else int.from_bytes(value, sys.byteorder)


def _sysctl(name: str) -> bytes | None:
    function = getattr(ctypes.CDLL(ctypes.util.find_library("c")), "sysctlbyname", None)
    buffer = ctypes.create_string_buffer(SYSCTL_BUFFER_BYTES)
    size = ctypes.c_size_t(SYSCTL_BUFFER_BYTES)
    if function is None or function(name.encode(), buffer, ctypes.byref(size), None, ctypes.c_size_t(0)) != 0:
        return None
    return buffer.raw[: size.value]
