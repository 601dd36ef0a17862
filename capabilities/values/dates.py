"""Recognises dates in bounds and labels, and rewrites them year first, in which form they are ordered like versions."""

import re

_YEAR = re.compile(r"(?:19|20)[0-9]{2}")
# Matches `2027-06`, `2027-06-30` and `2027/6/30`. A time may follow the day.
_YEAR_FIRST = re.compile(rf"{_YEAR.pattern}(?:-[01][0-9]|[-/][01]?[0-9][-/][0-3]?[0-9](?:[^0-9,][^,]*)?)")
# Matches `30.06.2027` and `6/30/2027`, and captures the first number, the separator, the second number and the year.
_YEAR_LAST = re.compile(rf"([0-9]{{1,2}})([./-])([0-9]{{1,2}})\2({_YEAR.pattern})")
_MONTHS, _DAYS = range(1, 13), range(1, 32)


def is_year_first(text: str) -> bool:
    return _YEAR_FIRST.fullmatch(text) is not None


def year_first_readings(text: str) -> list[str]:
    """Returns the dates that a text may mean, year first: two for `01/02/2027`, and none for a text that is no date."""
    if is_year_first(text):
        return [text]
    if (match := _YEAR_LAST.fullmatch(text)) is None:
        return []
    first, separator, second, year = match.groups()
    # Those who write the month first use no dots.
    orders = [(first, second)] if separator == "." else [(first, second), (second, first)]
    return [f"{year}-{month}-{day}" for day, month in orders if int(month) in _MONTHS and int(day) in _DAYS]


def compares_dates(bound: str, label: str) -> bool:
    """Returns True if a bound and a label are to be compared as dates. `1.2.2027` alone may be a version."""
    if is_year_first(bound):
        return True
    if _YEAR.fullmatch(bound):
        return bool(year_first_readings(label)) and not is_year_first(label)
    return bool(year_first_readings(bound) and year_first_readings(label))


def comparable_pairs(bound: str, label: str) -> list[tuple[str, str]]:
    """Returns each reading of a bound and a label for which `compares_dates` holds, to be compared as versions."""
    pairs = [(one, other) for one in year_first_readings(bound) or [bound] for other in year_first_readings(label)]
    may_be_versions = bound.count(".") == label.count(".") == 2
    return [*pairs, (bound, label)] if pairs and may_be_versions else pairs
