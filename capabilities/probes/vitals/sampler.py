"""Reads the vitals of the machine once a second with few file reads.

The agent may use 0.25 % of a CPU in all. So NVML is not used here (the GPU check provides free GPU memory), file lists
are cached, and slow sensors are read rarely. A sensor can take ms in the firmware, or hang. Sensors are therefore read
in a thread, and a sample contains their last values. Warnings come only from `detect`.
"""

import contextlib
import re
import threading

from ...values.values import CapValue
from ..access.findings import Findings
from ..access.machine import Facades, is_linux
from ..access.reader import MIB, ProbeFiles, Reader
from ..host.cgroup import locate, memory_levels, memory_used
from ..host.memory import MEMINFO, available_kib
from . import readings as vitals

# Samples between two reads of sensors (firmware can take ms) and of CPU times (slow to print on many CPUs).
SLOW_SAMPLES = 10
# Samples between two searches for sensors, batteries and limits, which change rarely.
LISTED_SAMPLES = 60
# Seconds that the first sample waits for the sensors, so that it is complete on a healthy machine.
FIRST_SECONDS = 0.05
FOREIGN_VITALS = frozenset({"ram_available_mb", "load1_centi", "battery", "battery_percent", "power_source"})

_SIZES = re.compile(
    r"^(MemTotal|MemFree|MemAvailable|Active\(file\)|Inactive\(file\)|SReclaimable):\s*([0-9]{1,15}) ", re.MULTILINE
)
_TIMES = re.compile(r"cpu +([0-9 ]+)\n")
# Columns of /proc/stat that count as idle; and the number of columns before guest time, which user time includes.
_IDLE_COLUMNS = (3, 4)
_COLUMNS = 8


class Sampler:
    """Reads vitals, and caches file lists and limits between samples. Only one thread may call `sample` at a time."""

    def __init__(self, reader: Reader, facades: Facades) -> None:
        self._reader = reader
        self._facades = facades
        self._linux = is_linux(facades)
        self._samples = 0
        self._slow: dict[str, CapValue] = {}
        self._sensors: tuple[str, ...] = ()
        self._thermal: tuple[vitals.ThermalLimits, ...] = ()
        self._supplies: tuple[tuple[str, str], ...] | None = ()
        self._limits: tuple[tuple[str, int, int], ...] = ()
        self._times: tuple[int, int] | None = None
        self._thread: threading.Thread | None = None

    def sample(self) -> dict[str, CapValue]:
        """Returns the vitals by name, without unknown ones. `cpu_busy_permille` is absent in the first samples."""
        if not self._linux:
            return {key: value for key, value in self._facades.foreign().items() if key in FOREIGN_VITALS}
        if self._samples % SLOW_SAMPLES == 0:
            self._refresh(listed=self._samples % LISTED_SAMPLES == 0)
        self._samples += 1
        files = ProbeFiles(self._reader, Findings("vitals"))
        found = dict(self._slow)
        load = vitals.load(files)
        if load is not None:
            found["load1_centi"] = load
        cpu, memory = (files.text(f"{vitals.PRESSURE}/{name}") or "" for name in ("cpu", "memory"))
        found.update(vitals.pressure_vitals(cpu, memory))
        available = self._available_mb(files)
        if available is not None:
            found["ram_available_mb"] = available
        return found

    def _refresh(self, *, listed: bool) -> None:
        """Reads the slow sensors in a new thread, unless the previous thread is still running.

        The first sample waits up to `FIRST_SECONDS` for the thread.
        """
        if self._thread is not None and self._thread.is_alive():
            return
        self._thread = threading.Thread(target=self._read_slow, args=(listed,), name="shoal-sensors", daemon=True)
        with contextlib.suppress(RuntimeError):
            self._thread.start()
            self._thread.join(FIRST_SECONDS if self._samples == 0 else 0)

    def _read_slow(self, listed: bool) -> None:  # noqa: FBT001 - a thread's argument
        files = ProbeFiles(self._reader, Findings("vitals"))
        if listed:
            self._list(files)
        vitals.power(files, self._supplies)
        found = files.findings.vitals
        for key, value in (
            ("thermal_max_celsius", vitals.hottest(files, self._sensors)),
            ("thermal_state", vitals.thermal_state(files, self._thermal)),
            ("cpu_busy_permille", self._busy_permille(files)),
        ):
            if value is not None:
                found[key] = value
        self._slow = found

    def _list(self, files: ProbeFiles) -> None:
        self._sensors = vitals.sensors(files)
        self._thermal = vitals.thermal_limits(files, self._sensors)
        self._supplies = vitals.supplies(files)
        groups = locate(files)
        version, _ = groups.of("memory")
        levels = memory_levels(files, groups)
        self._limits = tuple((level.path.rpartition("/")[0], version, level.limit) for level in levels)

    def _busy_permille(self, files: ProbeFiles) -> int | None:
        """Returns the share of time in which the CPUs were busy since the last call; None at the first."""
        match = _TIMES.match(files.text("/proc/stat") or "")
        times = [int(word[:19]) for word in match[1].split()[:_COLUMNS]] if match is not None else []
        if len(times) <= max(_IDLE_COLUMNS):
            return None
        before, self._times = self._times, (sum(times), sum(times[column] for column in _IDLE_COLUMNS))
        passed = self._times[0] - before[0] if before is not None else 0
        if before is None or passed <= 0:
            return None
        idle = min(passed, max(0, self._times[1] - before[1]))
        return (passed - idle) * 1000 // passed

    def _available_mb(self, files: ProbeFiles) -> int | None:
        sizes = {match[1]: int(match[2]) for match in _SIZES.finditer(files.text(MEMINFO) or "")}
        available = available_kib(sizes, sizes.get("MemTotal") or None)
        if available is None:
            return None
        left = available * 1024
        for directory, version, limit in self._limits:
            used = memory_used(files, directory, version)
            left = min(left, limit if used is None else max(0, limit - used))
        return left // MIB
