"""Reads values that change every second: load, pressure, temperature, power, and CPU time."""

import errno
import re
from collections.abc import Iterable

import attrs

from ...values.levels import THERMAL_STATES
from ..access.findings import Findings
from ..access.machine import Facades, is_linux
from ..access.reader import NOT_FOR_THIS_DEVICE, ProbeFiles, Reader

PRESSURE = "/proc/pressure"
THERMAL = "/sys/class/thermal"
HARDWARE_MONITORS = "/sys/class/hwmon"
POWER = "/sys/class/power_supply"

# Plausible temperatures in C. Zones without a sensor report 0, -274000 or -32768000.
COLDEST, HOTTEST = 1, 150

# Limit of a battery's charge in percent. A new battery can have more than its nominal capacity.
FULLEST_PERCENT = 110

# Margin in 1/1000 C: a sensor at most this far below its lowest limit has the thermal state `fair`.
WARM = 5_000
# Trip points at which the machine slows down, and at which it shuts down. An `active` one only starts a fan.
SLOWING_TRIPS, ENDING_TRIPS = frozenset({"passive"}), frozenset({"hot", "critical"})
# Limit of trip points in a zone of the kernel.
TRIPS = 32

# Temperature sensors inside processors, for systems whose thermal zones do not include them.
PROCESSOR_MONITORS = frozenset({"coretemp", "k10temp", "zenpower", "cpu_thermal", "soc_thermal"})

# Names that drivers give to the batteries of mice, keyboards, headsets and other devices.
PERIPHERALS = re.compile(
    r"hid-|hidpp_|wacom_|sony_|ps-controller|nintendo_|steam|xbox|xpadneo|gip[0-9.]|magicmouse|corsair-|razer|hyperx|wiimote"
)

_AVERAGE = re.compile(r"^(some|full) avg10=([0-9]{1,3})\.([0-9]{2})\b", re.MULTILINE)
_LOAD = re.compile(r"([0-9]{1,9})\.([0-9]{2}) ")


def probe(reader: Reader, facades: Facades) -> Findings:
    """Sets `psi_available`, and all vitals except those for memory and GPUs."""
    findings = Findings("vitals")
    if not is_linux(facades):
        basics = facades.foreign()
        for key in ("load1_centi", "battery", "battery_percent", "power_source"):
            findings.vital(key, basics.get(key), "psutil")
        return findings
    files = ProbeFiles(reader, findings)
    findings.vital("load1_centi", load(files), "/proc/loadavg")
    _pressure(files)
    paths = sensors(files)
    findings.vital("thermal_max_celsius", hottest(files, paths), THERMAL)
    findings.vital("thermal_state", thermal_state(files, thermal_limits(files, paths)), THERMAL)
    power(files, supplies(files))
    return findings


def load(files: ProbeFiles) -> int | None:
    """Returns the load average over one minute, in hundredths."""
    return parse_load(files.text("/proc/loadavg") or "")


def parse_load(text: str) -> int | None:
    match = _LOAD.match(text)
    return int(match[1]) * 100 + int(match[2]) if match is not None else None


def averages(text: str) -> dict[str, int]:
    """Returns the ten-second averages in a pressure file by line (`some`, `full`), in hundredths of a percent."""
    found = {match[1]: int(match[2]) * 100 + int(match[3]) for match in _AVERAGE.finditer(text)}
    return {name: value for name, value in found.items() if value <= 10_000}


def pressure_vitals(cpu: str, memory: str) -> dict[str, int]:
    """Returns the `psi_*` vitals from the contents of /proc/pressure/cpu and /proc/pressure/memory."""
    found: dict[str, int] = {}
    for key, text, line in (
        ("psi_cpu_some_avg10_centi", cpu, "some"),
        ("psi_memory_some_avg10_centi", memory, "some"),
        ("psi_memory_full_avg10_centi", memory, "full"),
    ):
        value = averages(text).get(line)
        if value is not None:
            found[key] = value
    return found


def _pressure(files: ProbeFiles) -> None:
    """Sets the pressure vitals. If pressure is switched off in the kernel, the files exist but answer EOPNOTSUPP."""
    off = (errno.EOPNOTSUPP, errno.EINVAL)
    cpu = files.text(f"{PRESSURE}/cpu", quiet=off)
    memory = files.text(f"{PRESSURE}/memory", quiet=off)
    found = pressure_vitals(cpu or "", memory or "")
    for key, value in found.items():
        files.findings.vital(key, value, PRESSURE)
    if found or not files.findings.warnings:
        files.findings.label("psi_available", bool(found), PRESSURE)


def sensors(files: ProbeFiles) -> tuple[str, ...]:
    """Returns the files with temperatures: thermal zones, and sensors inside processors."""
    zones = [f"{THERMAL}/{name}/temp" for name in files.listing(THERMAL) or () if name.startswith("thermal_zone")]
    for monitor in files.listing(HARDWARE_MONITORS) or ():
        base = f"{HARDWARE_MONITORS}/{monitor}"
        if files.line(f"{base}/name", quiet=NOT_FOR_THIS_DEVICE) in PROCESSOR_MONITORS:
            names = files.listing(base) or ()
            zones.extend(f"{base}/{name}" for name in names if re.fullmatch(r"temp[0-9]{1,3}_input", name))
    return tuple(zones)


def hottest(files: ProbeFiles, paths: Iterable[str]) -> int | None:
    """Returns the highest temperature in whole degrees. Failed sensors are ignored."""
    return max((value // 1000 for path in paths if (value := _temperature(files, path))), default=None)


@attrs.frozen
class ThermalLimits:
    """A sensor, and the temperatures (1/1000 C) at which the machine slows down and shuts down."""

    path: str
    slowing: int | None
    ending: int | None


def thermal_limits(files: ProbeFiles, paths: Iterable[str]) -> tuple[ThermalLimits, ...]:
    """Returns the sensors with known limits: trip points of zones, `crit` and `emergency` of processor sensors.

    `max` of a processor sensor is not a limit: for Intel it is where fans run at full speed, for AMD a constant.
    """
    found: list[ThermalLimits] = []
    for path in paths:
        if path.startswith(THERMAL):
            slowing, ending = _trips(files, path.removesuffix("/temp"))
        else:
            stem = path.removesuffix("_input")
            slowing, ending = _temperature(files, f"{stem}_crit"), _temperature(files, f"{stem}_emergency")
        if slowing is not None or ending is not None:
            found.append(ThermalLimits(path, slowing, ending))
    return tuple(found)


def thermal_state(files: ProbeFiles, limits: Iterable[ThermalLimits]) -> str | None:
    """Returns the state of the worst sensor; None when no sensor with a limit can be read."""
    worst: int | None = None
    for limit in limits:
        value = _temperature(files, limit.path)
        if value is None:
            continue
        first = min(bound for bound in (limit.slowing, limit.ending) if bound is not None)
        if limit.ending is not None and value >= limit.ending:
            state = 3
        elif value >= first:
            state = 2
        else:
            state = 1 if value >= first - WARM else 0
        worst = state if worst is None else max(worst, state)
    return None if worst is None else THERMAL_STATES[worst]


def _trips(files: ProbeFiles, zone: str) -> tuple[int | None, int | None]:
    """Returns a thermal zone's highest throttling temperature and lowest shutdown temperature, in 1/1000 C.

    If a zone has several throttling trip points, the lower ones only start the monitoring.
    """
    kinds: dict[bool, list[int]] = {True: [], False: []}
    for number in range(TRIPS):
        kind = files.line(f"{zone}/trip_point_{number}_type", quiet=NOT_FOR_THIS_DEVICE)
        if kind is None:
            break
        value = _temperature(files, f"{zone}/trip_point_{number}_temp")
        if value is not None and kind in SLOWING_TRIPS | ENDING_TRIPS:
            kinds[kind in SLOWING_TRIPS].append(value)
    return max(kinds[True], default=None), min(kinds[False], default=None)


def _temperature(files: ProbeFiles, path: str) -> int | None:
    """Reads a temperature in 1/1000 C; None for an implausible one, which marks a failed sensor or an unused limit."""
    value = files.integer(path, quiet=NOT_FOR_THIS_DEVICE)
    return value if value is not None and COLDEST <= value // 1000 <= HOTTEST else None


def supplies(files: ProbeFiles) -> tuple[tuple[str, str], ...] | None:
    """Returns (directory, type) of the machine's own power supplies; None when they cannot be listed.

    Batteries of a mouse or headset are excluded, by their scope or by their name.
    """
    names = files.listing(POWER)
    if names is None and files.exists(POWER):
        return None
    found: list[tuple[str, str]] = []
    for name in names or ():
        base = f"{POWER}/{name}"
        kind = files.line(f"{base}/type", quiet=NOT_FOR_THIS_DEVICE)
        scope = files.line(f"{base}/scope", quiet=NOT_FOR_THIS_DEVICE)
        outside = scope == "Device" or (scope is None and PERIPHERALS.match(name) is not None)
        if kind is not None and not outside:
            found.append((base, kind))
    return tuple(found)


def power(files: ProbeFiles, found: tuple[tuple[str, str], ...] | None) -> None:
    """Sets the vitals `battery`, `battery_percent` and `power_source`."""
    if found is None:
        return

    def line(path: str) -> str | None:
        return files.line(path, quiet=NOT_FOR_THIS_DEVICE)

    batteries = [base for base, kind in found if kind == "Battery" and line(f"{base}/present") != "0"]
    files.findings.vital("battery", bool(batteries), POWER)
    if not batteries:
        files.findings.vital("power_source", "ac", POWER)
        return
    files.findings.vital("battery_percent", _charge(files, batteries), POWER)
    online = [(kind, line(f"{base}/online")) for base, kind in found if kind not in ("Battery", "UPS")]
    states = {line(f"{base}/status") for base in batteries}
    # An unplugged adapter reports 0, but so does an unused USB port.
    if any(state in ("1", "2") for _, state in online):
        files.findings.vital("power_source", "ac", POWER)
    elif "Discharging" in states or ("Mains", "0") in online:
        files.findings.vital("power_source", "battery", POWER)
    elif states & {"Charging", "Full", "Not charging"}:
        files.findings.vital("power_source", "ac", POWER)
    elif online:
        files.findings.vital("power_source", "battery", POWER)


def _charge(files: ProbeFiles, batteries: list[str]) -> int | None:
    """Returns the charge of all batteries together in percent, or the mean of their percentages."""
    now = full = 0
    for kind in ("energy", "charge"):
        amounts = [(_amount(files, f"{base}/{kind}_now"), _amount(files, f"{base}/{kind}_full")) for base in batteries]
        known = [(held, most) for held, most in amounts if held is not None and most]
        if len(known) == len(batteries) > 1:
            now, full = sum(held for held, _ in known), sum(most for _, most in known)
            break
        if len(batteries) == 1 and known:
            now, full = known[0]
    capacities = [files.integer(f"{base}/capacity", quiet=NOT_FOR_THIS_DEVICE) for base in batteries]
    percents = [min(100, value) for value in capacities if value is not None and 0 <= value <= FULLEST_PERCENT]
    if full and (len(batteries) > 1 or not percents):
        return max(0, min(100, now * 100 // full))
    return sum(percents) // len(percents) if percents else None


def _amount(files: ProbeFiles, path: str) -> int | None:
    value = files.integer(path, quiet=NOT_FOR_THIS_DEVICE)
    return value if value is not None and value >= 0 else None
