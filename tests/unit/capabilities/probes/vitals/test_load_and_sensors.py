import pytest
from shoal.capabilities.values.vital_levels import pressure_level

THERMAL, HWMON, POWER, PRESSURE = "/sys/class/thermal", "/sys/class/hwmon", "/sys/class/power_supply", "/proc/pressure"


@pytest.mark.parametrize(
    ("given", "degrees"),
    [
        ({f"{THERMAL}/thermal_zone0/temp": "-32768000\n", f"{THERMAL}/thermal_zone1/temp": "51999\n"}, 51),
        ({f"{THERMAL}/thermal_zone0/temp": "0\n"}, None),
        ({f"{THERMAL}/thermal_zone0/temp": "-274000\n"}, None),
        ({f"{THERMAL}/thermal_zone0/temp": "999999\n"}, None),
        ({f"{THERMAL}/thermal_zone0/temp": "hot\n", f"{THERMAL}/thermal_zone10/temp": "30000"}, 30),
        ({f"{THERMAL}/cooling_device0/cur_state": "70000\n"}, None),
        ({f"{HWMON}/hwmon0/name": "k10temp\n", f"{HWMON}/hwmon0/temp1_input": "61250\n"}, 61),
        ({f"{HWMON}/hwmon0/name": "nvme\n", f"{HWMON}/hwmon0/temp1_input": "61250\n"}, None),
        ({THERMAL: {"errno": "EACCES"}}, None),
    ],
)
def test_max_temperature_ignores_implausible_sensor_readings(detected, given, degrees):
    assert detected(given).get("thermal_max_celsius") == degrees


def supply(name, **files):
    return {f"{POWER}/{name}/{file}": text + "\n" for file, text in files.items()}


BATTERY = {"type": "Battery", "status": "Discharging", "capacity": "80"}


@pytest.mark.parametrize(
    ("given", "battery", "percent", "source"),
    [
        ({POWER: {"dir": []}}, False, None, "ac"),
        (supply("AC", type="Mains", online="1"), False, None, "ac"),
        (supply("BAT0", **BATTERY) | supply("AC", type="Mains", online="0"), True, 80, "battery"),
        (supply("BAT0", **BATTERY) | supply("AC", type="Mains", online="1"), True, 80, "ac"),
        (supply("macsmc-battery", **BATTERY) | supply("ucsi", type="USB", online="1"), True, 80, "ac"),
        (supply("BAT0", type="Battery", status="Not charging", capacity="79"), True, 79, "ac"),
        (supply("BAT0", type="Battery", status="Unknown", capacity="79"), True, 79, None),
        (supply("BAT0", type="Battery", status="Full", capacity="104"), True, 100, "ac"),
        (supply("BAT0", type="Battery", status="Full", capacity="255"), True, None, "ac"),
        (supply("BAT0", type="Battery", present="0", capacity="0"), False, None, "ac"),
        (supply("BAT0", type="Battery", scope="System", status="Full", capacity="50"), True, 50, "ac"),
        (supply("wacom", type="Battery", scope="Device", status="Discharging", capacity="1"), False, None, "ac"),
        (supply("BAT0", type="Battery", status="Discharging", energy_now="30", energy_full="120"), True, 25, "battery"),
        (
            supply("BAT0", **BATTERY, energy_now="10", energy_full="100")
            | supply("BAT1", **BATTERY, energy_now="50", energy_full="50"),
            True, 40, "battery",
        ),
        (supply("BAT0", **BATTERY) | supply("BAT1", **BATTERY | {"capacity": "40"}), True, 60, "battery"),
        ({f"{POWER}/BAT0/type": {"errno": "EIO"}}, False, None, "ac"),
        ({POWER: {"errno": "EACCES"}}, None, None, None),
    ],
)  # fmt: skip
def test_battery_and_power_source_are_read_from_power_supply_files(detected, given, battery, percent, source):
    facts = detected(given)
    assert (facts.get("battery"), facts.get("battery_percent"), facts.get("power_source")) == (battery, percent, source)


@pytest.mark.parametrize(
    ("given", "available"),
    [
        ({}, False),
        ({f"{PRESSURE}/cpu": {"errno": "EOPNOTSUPP"}, f"{PRESSURE}/memory": {"errno": "EOPNOTSUPP"}}, False),
        ({f"{PRESSURE}/cpu": {"errno": "EACCES"}, f"{PRESSURE}/memory": {"errno": "EACCES"}}, None),
        ({f"{PRESSURE}/memory": "some avg10=0.10 avg60=0.00 avg300=0.00 total=1\n"}, True),
        ({f"{PRESSURE}/memory": "junk"}, False),
    ],
)
def test_psi_available_is_true_only_if_a_pressure_file_is_readable(detected, given, available):
    assert detected(given).get("psi_available") is available


def test_psi_pressure_and_load_average_are_reported_in_hundredths(detected):
    facts = detected(
        {
            f"{PRESSURE}/cpu": "some avg10=100.00 avg60=0.00 avg300=0.00 total=1\nfull avg10=0.00 avg60=0.00 total=0\n",
            f"{PRESSURE}/memory": "some avg10=7.05 avg60=0 total=1\nfull avg10=0.07 avg60=0.00 avg300=0.00 total=1\n",
            "/proc/loadavg": "12.07 1.00 1.00 1/999 1\n",
        }
    )
    assert facts["psi_cpu_some_avg10_centi"] == 10000
    assert facts["psi_memory_some_avg10_centi"] == 705
    assert facts["psi_memory_full_avg10_centi"] == 7
    assert facts["load1_centi"] == 1207


@pytest.mark.parametrize(
    ("some", "level"),
    [
        (None, None),
        (0, "none"),
        (99, "none"),
        (100, "low"),
        (499, "low"),
        (500, "medium"),
        (1499, "medium"),
        (1500, "high"),
    ],
)
def test_pressure_level_is_none_low_medium_or_high_by_threshold(some, level):
    assert pressure_level(some) == level


@pytest.mark.parametrize(
    ("degrees", "state"),
    [(40_000, "nominal"), (82_000, "fair"), (85_000, "serious"), (104_999, "serious"), (105_000, "critical")],
)
def test_thermal_state_compares_the_temperature_with_the_sensors_trip_points(detected, degrees, state):
    zone = "/sys/class/thermal/thermal_zone0"
    given = {
        f"{zone}/temp": f"{degrees}\n",
        f"{zone}/trip_point_0_type": "active\n", f"{zone}/trip_point_0_temp": "30000\n",
        f"{zone}/trip_point_1_type": "passive\n", f"{zone}/trip_point_1_temp": "85000\n",
        f"{zone}/trip_point_2_type": "critical\n", f"{zone}/trip_point_2_temp": "105000\n",
        f"{zone}/trip_point_3_type": "passive\n", f"{zone}/trip_point_3_temp": "60000\n",
    }  # fmt: skip
    assert detected(given)["thermal_state"] == state
    monitor = "/sys/class/hwmon/hwmon0"
    given = {
        f"{monitor}/name": "coretemp\n", f"{monitor}/temp1_input": f"{degrees}\n",
        f"{monitor}/temp1_max": "30000\n", f"{monitor}/temp1_crit": "85000\n",
        f"{monitor}/temp1_emergency": "105000\n",
    }  # fmt: skip
    assert detected(given)["thermal_state"] == state


def test_a_sensor_without_limits_has_no_thermal_state(detected):
    assert "thermal_state" not in detected({"/sys/class/thermal/thermal_zone0/temp": "90000\n"})
    unused = {f"/sys/class/thermal/thermal_zone0/{name}": text for name, text in {
        "temp": "90000\n", "trip_point_0_type": "critical\n", "trip_point_0_temp": "-274000\n",
    }.items()}  # fmt: skip
    assert "thermal_state" not in detected(unused)
