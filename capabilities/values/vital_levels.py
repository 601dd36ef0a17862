"""Names the levels of a node's thermal state, power source and memory pressure, lowest first.

Probes report a level by its name, and gossip sends the level's index in these tuples.
"""

from bisect import bisect_right

THERMAL_STATES = ("nominal", "fair", "serious", "critical")
POWER_SOURCES = ("ac", "battery")
PRESSURES = ("none", "low", "medium", "high")
# The thresholds at which memory pressure becomes `low`, `medium` and `high`. Each is the share of the last 10 s in
# which some task waited for memory (Linux PSI), in hundredths of a percent.
_PRESSURE_BOUNDS = (100, 500, 1500)


def pressure_level(some_centi: int | None) -> str | None:
    """Converts Linux's memory pressure (PSI `some`, in hundredths of a percent) to a level's name. None stays None."""
    return None if some_centi is None else PRESSURES[bisect_right(_PRESSURE_BOUNDS, some_centi)]
