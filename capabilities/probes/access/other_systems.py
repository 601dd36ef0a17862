"""Reads basic facts with psutil and sysctl. Imported only on systems without /proc and /sys.

Probes call it as `facades.other_system`.
"""

import contextlib
import ctypes
import ctypes.util
import sys
from collections.abc import Callable

import psutil

from ...values.values import CapValue
from .reader import MIB

# Limit in bytes of a sysctl value; the ones used here are shorter.
SYSCTL_BYTES = 1024


def basics() -> dict[str, CapValue]:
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
    battery = _battery()
    facts["battery"] = battery is not None
    facts["power_source"] = "ac" if battery is None or battery[1] else "battery"
    if battery is not None:
        facts["battery_percent"] = battery[0]
    if sys.platform == "darwin":
        note("cpu_model", lambda: sysctl_text("machdep.cpu.brand_string"))
        note("apple_silicon", lambda: sysctl_text("hw.optional.arm64") in ("\x01", "\x01\x00\x00\x00") or None)
        note("kernel", lambda: sysctl_text("kern.osrelease"))
        note("distro_version", lambda: sysctl_text("kern.osproductversion"))
    return facts


def _battery() -> tuple[int, bool] | None:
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
    library = ctypes.CDLL(ctypes.util.find_library("c"))
    buffer = ctypes.create_string_buffer(SYSCTL_BYTES)
    size = ctypes.c_size_t(SYSCTL_BYTES)
    if library.sysctlbyname(name.encode(), buffer, ctypes.byref(size), None, ctypes.c_size_t(0)) != 0:
        return None
    return buffer.raw[: size.value].rstrip(b"\0").decode("utf-8", "replace")
