"""Reads values that change every second: load, pressure stall information (PSI), temperature and power.

`survey` runs `detect_load_and_sensors` as a probe, and `sampler` repeats the readings.
"""

import errno
import re
from collections.abc import Iterator

from ...values.vital_levels import THERMAL_STATES
from ..access.probe import ProbeRun

PRESSURE = "/proc/pressure"
THERMAL = "/sys/class/thermal"
HARDWARE_MONITORS = "/sys/class/hwmon"
POWER = "/sys/class/power_supply"

# Range of plausible temperatures in degrees Celsius. Thermal zones without a sensor report 0, -274 or -32768.
MIN_CELSIUS, MAX_CELSIUS = 1, 150

# Highest plausible battery charge in percent. A new battery can hold more than its nominal capacity.
MAX_CHARGE_PERCENT = 110

# A sensor's state changes from `nominal` to `fair` this many millidegrees Celsius before the machine would throttle or
# shut down.
WARM_MARGIN_MILLICELSIUS = 5_000
# The kernel's names for the temperature thresholds (trip points) at which the machine throttles, and at which it shuts
# down. The type `active` is left out, because it only starts a fan.
THROTTLING_TRIPS, SHUTDOWN_TRIPS = frozenset({"passive"}), frozenset({"hot", "critical"})
# Maximum number of temperature thresholds (trip points) to read per sensor, because each costs two file reads.
MAX_TRIP_POINTS = 32

# Names of the hwmon drivers for CPU temperature sensors. On some systems, the thermal zones do not include these
# sensors.
PROCESSOR_MONITORS = frozenset({"coretemp", "k10temp", "zenpower", "cpu_thermal", "soc_thermal"})

# Names that drivers give to the batteries of mice, keyboards, headsets and other devices.
PERIPHERALS = re.compile(
    r"hid-|hidpp_|wacom_|sony_|ps-controller|nintendo_|steam|xbox|xpadneo|gip[0-9.]|magicmouse|corsair-|razer|hyperx|wiimote"
)

_AVERAGE = re.compile(r"^(some|full) avg10=([0-9]{1,3})\.([0-9]{2})\b", re.MULTILINE)
_LOAD = re.compile(r"([0-9]{1,9})\.([0-9]{2}) ")


def detect_load_and_sensors(probe: ProbeRun) -> None:
    """Measures load, pressure, temperature and power, and sets the label `psi_available`."""
    if not probe.on_linux:
        basics = probe.facades.other_system()
        for key in ("load1_centi", "battery", "battery_percent", "power_source"):
            probe.set_vital(key, basics.get(key), "psutil")
        return
    set_load_and_pressure(probe)
    if any(key.startswith("psi_") for key in probe.vitals):
        probe.set_label("psi_available", True, PRESSURE)
    elif not probe.warnings:
        probe.set_label("psi_available", False, PRESSURE)
    Sensors(probe).set_vitals(probe)


def set_load_and_pressure(probe: ProbeRun) -> None:
    """Records the one-minute load average and the CPU and memory pressure (PSI) in the probe's findings."""
    probe.set_vital("load1_centi", parse_load(probe.read_text("/proc/loadavg") or ""), "/proc/loadavg")
    # Do not warn if PSI is disabled in the kernel. The pressure files then exist, but reading them gives these errors.
    psi_disabled_errors = (errno.EOPNOTSUPP, errno.EINVAL)
    cpu, memory = (
        parse_pressure_avg10(probe.read_text(f"{PRESSURE}/{name}", quiet=psi_disabled_errors) or "")
        for name in ("cpu", "memory")
    )
    probe.set_vital("psi_cpu_some_avg10_centi", cpu.get("some"), PRESSURE)
    probe.set_vital("psi_memory_some_avg10_centi", memory.get("some"), PRESSURE)
    probe.set_vital("psi_memory_full_avg10_centi", memory.get("full"), PRESSURE)


def parse_load(text: str) -> int | None:
    """Returns the one-minute load average, times 100, from the content of /proc/loadavg."""
    match = _LOAD.match(text)
    return int(match[1]) * 100 + int(match[2]) if match is not None else None


def parse_pressure_avg10(text: str) -> dict[str, int]:
    """Parses a file in /proc/pressure, and returns the ten-second average of its lines `some` and `full`.

    The averages are in hundredths of a percent.
    """
    by_line = {match[1]: int(match[2]) * 100 + int(match[3]) for match in _AVERAGE.finditer(text)}
    return {name: value for name, value in by_line.items() if value <= 10_000}


class Sensors:
    """The machine's temperature sensors and power supplies.

    Devices rarely change, so one instance serves many samples.
    """

    def __init__(self, probe: ProbeRun) -> None:
        self._limits = {path: _throttle_and_shutdown_temperatures(probe, path) for path in _temperature_files(probe)}
        self._supplies = _power_supplies(probe)

    def set_vitals(self, probe: ProbeRun) -> None:
        """Records the current temperature, thermal state, battery charge and power source. Ignores failed sensors."""
        values = {path: value for path in self._limits if (value := _read_millicelsius(probe, path))}
        probe.set_vital("thermal_max_celsius", max(values.values()) // 1000 if values else None, THERMAL)
        states = [_thermal_state(value, *self._limits[path]) for path, value in values.items()]
        probe.set_vital("thermal_state", max(filter(None, states), key=THERMAL_STATES.index, default=None), THERMAL)
        if self._supplies is not None:
            _set_power_vitals(probe, self._supplies)


def _temperature_files(probe: ProbeRun) -> list[str]:
    """Returns the paths of the sysfs files that hold the temperatures of thermal zones and CPU sensors."""
    paths = [f"{THERMAL}/{name}/temp" for name in probe.list_dir(THERMAL) or () if name.startswith("thermal_zone")]
    for monitor in probe.list_dir(HARDWARE_MONITORS) or ():
        base = f"{HARDWARE_MONITORS}/{monitor}"
        if probe.read_sysfs(f"{base}/name") in PROCESSOR_MONITORS:
            names = probe.list_dir(base) or ()
            paths.extend(f"{base}/{name}" for name in names if re.fullmatch(r"temp[0-9]{1,3}_input", name))
    return paths


def _throttle_and_shutdown_temperatures(probe: ProbeRun, path: str) -> tuple[int | None, int | None]:
    """Returns the temperatures, in millidegrees Celsius, at which a sensor makes the machine throttle and shut down."""
    if not path.startswith(THERMAL):
        # This is a CPU sensor in /sys/class/hwmon. Ignore its `max` file, which is not a limit: on Intel, it is where
        # the fans reach full speed, and on AMD, it is a constant.
        stem = path.removesuffix("_input")
        return _read_millicelsius(probe, f"{stem}_crit"), _read_millicelsius(probe, f"{stem}_emergency")
    trips = list(_thermal_trip_points(probe, path.removesuffix("/temp")))
    # Of several throttling thresholds, use the highest, because the lower ones only start the monitoring.
    throttling = max((value for kind, value in trips if kind in THROTTLING_TRIPS), default=None)
    return throttling, min((value for kind, value in trips if kind in SHUTDOWN_TRIPS), default=None)


def _thermal_trip_points(probe: ProbeRun, zone: str) -> Iterator[tuple[str, int]]:
    """Yields (type, millidegrees Celsius) for each temperature threshold of the sensor at the sysfs path `zone`."""
    for number in range(MAX_TRIP_POINTS):
        kind = probe.read_sysfs(f"{zone}/trip_point_{number}_type")
        if kind is None:
            return
        if value := _read_millicelsius(probe, f"{zone}/trip_point_{number}_temp"):
            yield kind, value


def _thermal_state(temperature: int, throttling: int | None, shutdown: int | None) -> str | None:
    """Classifies a temperature as nominal, fair, serious or critical. Returns None if both limits are unknown."""
    lowest = min(filter(None, (throttling, shutdown)), default=None)
    if lowest is None:
        return None
    if shutdown is not None and temperature >= shutdown:
        return "critical"
    if temperature >= lowest:
        return "serious"
    return "fair" if temperature >= lowest - WARM_MARGIN_MILLICELSIUS else "nominal"


def _read_millicelsius(probe: ProbeRun, path: str) -> int | None:
    """Reads a temperature in millidegrees Celsius.

    Returns None for an implausible value, which indicates a failed sensor or an unused limit.
    """
    value = probe.read_sysfs_int(path)
    return value if value is not None and MIN_CELSIUS <= value // 1000 <= MAX_CELSIUS else None


def _power_supplies(probe: ProbeRun) -> dict[str, str] | None:
    """Maps the sysfs directory of each of the machine's power supplies to its type. Returns None if listing fails.

    Excludes the batteries of peripherals, such as a mouse or a headset, which are recognised by their scope or name.
    """
    names = probe.list_dir(POWER)
    if names is None and probe.exists(POWER):
        return None
    supplies: dict[str, str] = {}
    for name in names or ():
        base = f"{POWER}/{name}"
        kind = probe.read_sysfs(f"{base}/type")
        scope = probe.read_sysfs(f"{base}/scope")
        is_peripheral = scope == "Device" or (scope is None and PERIPHERALS.match(name) is not None)
        if kind is not None and not is_peripheral:
            supplies[base] = kind
    return supplies


def _set_power_vitals(probe: ProbeRun, supplies: dict[str, str]) -> None:
    """Records whether the machine has a battery, the battery's charge, and whether it runs on mains power."""
    bays = [base for base, kind in supplies.items() if kind == "Battery"]
    batteries = [base for base in bays if probe.read_sysfs(f"{base}/present") != "0"]
    probe.set_vital("battery", bool(batteries), POWER)
    probe.set_vital("battery_percent", _battery_percent(probe, batteries), POWER)
    probe.set_vital("power_source", _power_source(probe, supplies, batteries) if batteries else "ac", POWER)


def _power_source(probe: ProbeRun, supplies: dict[str, str], batteries: list[str]) -> str | None:
    """Returns "ac" or "battery" for a machine that has a battery, or None if the power source is unknown.

    `supplies` maps the sysfs directory of each power supply to its type. `batteries` are the batteries' directories.
    """
    adapters = {base: kind for base, kind in supplies.items() if kind not in ("Battery", "UPS")}
    adapter_states = [(kind, probe.read_sysfs(f"{base}/online")) for base, kind in adapters.items()]
    battery_states = {probe.read_sysfs(f"{base}/status") for base in batteries}
    # An online adapter proves mains power. An offline adapter does not prove battery power, because an unused USB port
    # is listed as an offline adapter too.
    if any(online in ("1", "2") for _, online in adapter_states):
        return "ac"
    is_mains_unplugged = ("Mains", "0") in adapter_states
    if "Discharging" in battery_states or is_mains_unplugged:
        return "battery"
    if battery_states & {"Charging", "Full", "Not charging"}:
        return "ac"
    return "battery" if adapters else None


def _battery_percent(probe: ProbeRun, batteries: list[str]) -> int | None:
    """Returns the overall charge in percent of the batteries with these sysfs directories, or None if unknown."""
    reported = [probe.read_sysfs_int(f"{base}/capacity") for base in batteries]
    percents = [min(100, value) for value in reported if value is not None and 0 <= value <= MAX_CHARGE_PERCENT]
    # With a single battery, use the percentage that it reports.
    if len(batteries) == len(percents) == 1:
        return percents[0]
    # Otherwise divide the total level by the total capacity. Drivers report these as either energy or charge.
    for unit in ("energy", "charge"):
        levels = [_read_non_negative_int(probe, f"{base}/{unit}_now") for base in batteries]
        sizes = [_read_non_negative_int(probe, f"{base}/{unit}_full") for base in batteries]
        if batteries and None not in levels and all(sizes):
            return min(100, sum(filter(None, levels)) * 100 // sum(filter(None, sizes)))
    # If levels or capacities are unknown, average the percentages that the batteries report.
    return sum(percents) // len(percents) if percents else None


def _read_non_negative_int(probe: ProbeRun, path: str) -> int | None:
    value = probe.read_sysfs_int(path)
    return value if value is not None and value >= 0 else None
