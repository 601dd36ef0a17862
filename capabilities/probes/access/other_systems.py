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

from ...support.frozen_programs import executable_is_frozen_program
from ...values.values import CapValue
from . import programs
from .reader import MIB, parse_int

# Limit in bytes of a sysctl value; the ones used here are shorter.
SYSCTL_BYTES = 1024
# macOS's levels of memory pressure (normal, warning, critical) -> ours.
PRESSURE_LEVELS: dict[int | None, str] = {1: "none", 2: "medium", 4: "high"}


def read_basic_facts() -> dict[str, CapValue]:
    """Returns labels and vitals by name, and `apple_silicon`. Unknown ones are left out."""
    facts: dict[str, CapValue] = {}

    def note(key: str, ask: Callable[[], CapValue | None]) -> None:
        # psutil fails in many ways on rare systems, so each fact is read separately.
        with contextlib.suppress(Exception):
            if (value := ask()) is not None:
                facts[key] = value

    note("cpu_physical", lambda: psutil.cpu_count(logical=False))
    note("ram_mb", lambda: psutil.virtual_memory().total // MIB)
    note("ram_available_mb", lambda: psutil.virtual_memory().available // MIB)
    note("swap_mb", lambda: psutil.swap_memory().total // MIB)
    note("load1_centi", lambda: int(psutil.getloadavg()[0] * 100))
    battery = _read_battery()
    facts["battery"] = battery is not None
    facts["power_source"] = "ac" if battery is None or battery[1] else "battery"
    if battery is not None:
        facts["battery_percent"] = battery[0]
    if sys.platform == "darwin":
        note("cpu_model", lambda: sysctl_text("machdep.cpu.brand_string"))
        note("apple_silicon", lambda: sysctl_number("hw.optional.arm64") == 1 or None)
        note("pressure", lambda: PRESSURE_LEVELS.get(sysctl_number("kern.memorystatus_vm_pressure_level")))
        note("kernel", lambda: sysctl_text("kern.osrelease"))
        note("distro_version", lambda: sysctl_text("kern.osproductversion"))
    return facts


def find_processes(names: re.Pattern[str]) -> Iterator[dict[str, Any]]:
    """Yields the fields of a `Process` for each one whose name matches. macOS shows only those of the agent's user."""
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if names.fullmatch(process.name()):
                # psutil before 6.0 has the method under its old name.
                listed = getattr(process, "net_connections", None) or getattr(process, "connections")  # noqa: B009
                parent, sockets = process.parent(), listed("tcp")
                yield {
                    "pid": str(process.pid),
                    "parent": str(process.ppid()),
                    "parent_name": "" if parent is None else parent.name(),
                    "arguments": process.cmdline(),
                    "environ": process.environ(),
                    "addresses": [tuple(each.laddr) for each in sockets if each.status == psutil.CONN_LISTEN],
                }


def boot_session_id() -> str:
    """Returns an id of this boot; "" if unknown. The boot time is the second choice: setting the clock moves it."""
    with contextlib.suppress(Exception):
        return sysctl_text("kern.bootsessionuuid") or f"booted at {psutil.boot_time():.0f}"
    return ""


def metal_memory_mb() -> int | None:
    """Returns the limit that an administrator has set for the GPU of a Mac, or else Metal's own; None if unknown."""
    return sysctl_number("iogpu.wired_limit_mb") or _metal_default_mb()


@functools.cache
def _metal_default_mb() -> int | None:
    if executable_is_frozen_program():
        return None
    try:
        answer = programs.run([sys.executable, "-I", str(Path(__file__).with_name("metal.py"))])
    except OSError:
        return None
    return (parse_int(answer.output) or 0) // MIB or None


def _read_battery() -> tuple[int, bool] | None:
    """Returns the battery's charge in percent, and True on mains power; None without a battery or when psutil fails."""
    try:
        battery = psutil.sensors_battery()
    except Exception:  # noqa: BLE001 - whatever psutil raises, the fact is unknown
        return None
    if battery is None:
        return None
    return max(0, min(100, int(battery.percent))), battery.power_plugged is not False


def sysctl_text(name: str) -> str | None:
    """Returns a sysctl value as text; None when there is none."""
    value = _sysctl(name)
    return None if value is None else value.rstrip(b"\0").decode("utf-8", "replace")


def sysctl_number(name: str) -> int | None:
    value = _sysctl(name)
    return None if value is None else int.from_bytes(value, sys.byteorder)


def _sysctl(name: str) -> bytes | None:
    function = getattr(ctypes.CDLL(ctypes.util.find_library("c")), "sysctlbyname", None)
    buffer = ctypes.create_string_buffer(SYSCTL_BYTES)
    size = ctypes.c_size_t(SYSCTL_BYTES)
    if function is None or function(name.encode(), buffer, ctypes.byref(size), None, ctypes.c_size_t(0)) != 0:
        return None
    return buffer.raw[: size.value]
