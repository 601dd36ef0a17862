"""Parses durations as people type them: `90`, `0.5s`, `36h`, `1h30m`, `2 days`, `1:30:00`.

All flags and labels that hold a duration use this module. Client commands import it and must start quickly, so it does
not import attrs.
"""

import re

from .decimals import NUMBER, TYPED_CHARACTERS, parse_fraction
from .errors import ValueRefused

_UNITS_BY_MILLISECONDS = {
    1: "ms msec",
    1000: "s sec secs second seconds",
    60_000: "m min mins minute minutes",
    3_600_000: "h hr hrs hour hours",
    86_400_000: "d day days",
    604_800_000: "w week weeks",
}
MILLISECONDS = {unit: length for length, units in _UNITS_BY_MILLISECONDS.items() for unit in units.split()}
_NUMBER_AND_UNIT = re.compile(rf"({NUMBER})\s*([A-Za-z]*)\s*")
# Matches a duration in the format of a clock and of Slurm's `--time`: [DAYS-]HOURS:MINUTES:SECONDS.
_CLOCK = re.compile(r"(?:([0-9]+)-)?([0-9]+):([0-5][0-9]):([0-5][0-9])")
# Matches Slurm's format DAYS-HOURS[:MINUTES]. The days are required, because `1:30` alone could mean 1h30m or 1m30s.
_DAYS_AND_HOURS = re.compile(r"([0-9]+)-([0-9]{1,2})(?::([0-5]?[0-9]))?")
_SHORT_CLOCK = re.compile(r"([0-9]+):([0-5][0-9])")
_WANTED = "a time such as 30s, 5m, 1h30m or 2d"


def lacks_unit(given: str) -> bool:
    """Returns True if a duration has no unit. shoal takes a plain number as seconds, but Slurm takes it as minutes."""
    return re.fullmatch(NUMBER, given.strip()) is not None


def parse_duration(given: str, path: str = "") -> float:
    """Parses a duration such as `1h30m` or `1:30:00` into seconds. A number without a unit means seconds.

    Raises:
        ValueRefused: the text is not a duration, or is ambiguous like `1:30`.
    """
    text = given.strip()
    if not text or len(text) > TYPED_CHARACTERS:
        raise ValueRefused(path, _WANTED, given)

    # Rewrite the clock formats with units, so that `1:30:00` becomes `0d1h30m00s`.
    if clock := _CLOCK.fullmatch(text):
        text = "{}d{}h{}m{}s".format(*clock.groups("0"))
    elif clock := _DAYS_AND_HOURS.fullmatch(text):
        text = "{}d{}h{}m".format(*clock.groups("0"))
    elif clock := _SHORT_CLOCK.fullmatch(text):
        raise ValueRefused(path, _WANTED, given, "write {0}h{1}m or {0}m{1}s".format(*clock.groups()))

    # Add up the parts, each of which is a number with its unit.
    seconds = 0.0
    position = 0
    while position < len(text):
        part = _NUMBER_AND_UNIT.match(text, position)
        if part is None:
            raise ValueRefused(path, _WANTED, given)
        number, unit = part.groups()
        is_only_part = part[0] == text
        if not unit and not is_only_part:
            raise ValueRefused(path, _WANTED, given, f"{number} needs a unit")
        if unit == "M":  # `M` is refused as ambiguous: it means months in systemd, and probably in `--since 3M` too
            raise ValueRefused(path, _WANTED, given, "write m for minutes, and months as days")
        unit_ms = MILLISECONDS.get(unit.lower() or "s")
        if unit_ms is None:
            raise ValueRefused(path, _WANTED, given, "units are ms, s, m, h, d and w")
        numerator, denominator = parse_fraction(number, path)
        seconds += numerator * unit_ms / (denominator * 1000)
        position = part.end()
    return seconds
