"""Names of the levels of vitals, lowest first. Probes report them, gossip sends their index, placement reads them."""

from bisect import bisect_right

THERMAL_STATES = ("nominal", "fair", "serious", "critical")
POWER_SOURCES = ("ac", "battery")
PRESSURES = ("none", "low", "medium", "high")
# Lower bounds of `low`, `medium` and `high`: the share of time in which some task waited for memory, in hundredths
# of a percent over 10 s.
_PRESSURE_BOUNDS = (100, 500, 1500)


def pressure_level(some_centi: int | None) -> str | None:
    """Returns the level of memory pressure on Linux; None when unknown."""
    return None if some_centi is None else PRESSURES[bisect_right(_PRESSURE_BOUNDS, some_centi)]
