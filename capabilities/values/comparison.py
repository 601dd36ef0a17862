"""The rule for values: compares what is written, whatever type a label is stored as.

Numbers compare as numbers and versions as versions, and units are converted. Some pairs have two readings: 0.25 is
below 0.3 as a number, and above it as a version. If the readings differ, or the units do not convert, the result is
None, for *undecided*.

The terms of a requirement and `ordering` use it. Client commands import this module, so it does not import attrs.
"""

import functools
import operator
import re
from collections.abc import Callable, Iterable
from typing import Any

from .dates import comparable_pairs, compares_dates, is_year_first, year_first_readings
from .forms import Form
from .label_text import TRUTH_WORDS
from .labels import form_of_key, key_suggests_version, lookup_label
from .synonyms import native_value
from .units import Amount, in_common_unit, read_amount
from .values import INT, INT_CHARACTERS, CapValue
from .version_order import sort_key_above_version_variants, version_key, version_numbers

# Size of each cache of this module. A scan of the nodes asks about the same few values many times.
_CACHED_RESULTS = 4096
# Matches the beginning of a version, such as `535` or `6.1`. The repeat limits keep it short enough for a label value.
SERIES = re.compile(r"[0-9]{1,19}(?:\.[0-9]{1,19}){0,9}")
# Number of parts in a full version. A series with fewer parts includes pre-releases: 3.13.0rc1 is in 3.13, not 3.13.0.
_NUMBERS_OF_RELEASE = 3
_FIRST_NUMBER = re.compile(r"[0-9]+(\.[0-9]+)?")
_NUMBER_OR_VERSION = re.compile(r"[0-9]+\.[0-9]+")
# Matches a number in its usual spelling. For equality, `007`, `1_2` and `12e4` are names unless the key is a measure.
_USUAL_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]*)(?:[.,][0-9]+)?")
_OPERATORS: dict[str, Callable[[int, int], bool]] = {
    "=": operator.eq, "!=": operator.ne, "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge,
}  # fmt: skip


def label_as_text(key: str, value: CapValue) -> str:
    """Returns a label's value as a user writes it, such as `12.4` for the CUDA version 1204."""
    return value if type(value) is str else _format_number(key, value)


@functools.lru_cache(_CACHED_RESULTS, typed=True)
def _format_number(key: str, value: CapValue) -> str:
    return form_of_key(key).format_value(value)


def domain_value(value: CapValue) -> CapValue:
    """Returns the value by which placement rules group nodes: the racks 7 and "7" are one."""
    return int(value) if type(value) is str and len(value) < INT_CHARACTERS - 1 and INT.fullmatch(value) else value


@functools.lru_cache(_CACHED_RESULTS)
def holds_versions(key: str) -> bool:
    """Returns True if the key says that its values are versions, as `kernel`, `python` and `app_version` do."""
    form = form_of_key(key)
    if form is Form.PLAIN and lookup_label(key) is None:
        return key_suggests_version(key)
    return form in (Form.VERSION, Form.HUNDREDS)


@functools.lru_cache(_CACHED_RESULTS)
def compare(key: str, sign: str, wanted: str, label: str) -> bool | None:
    """Returns whether the text `label` satisfies `KEY SIGN WANTED`, or None if that is undecided.

    `sign` is `=`, `<`, `<=`, `>` or `>=`. `wanted` was written without quotes.
    """
    if sign == "=":
        if "," not in label or form_of_key(key) is Form.DECIMAL:
            return _equals(key, wanted, label)
        items = [item.strip() for item in label.split(",")]
        if read_amount(label):  # `1,5` is a list, and a number with a decimal comma
            items.append(label)
        return any_holds(_equals(key, wanted, item) for item in items)
    if wanted.startswith("v"):
        return _compare_versions(sign, wanted, label)

    if label.isdecimal() and wanted.isdecimal() and (label + wanted).isascii():  # every reading agrees on these
        return _OPERATORS[sign](int(label), int(wanted))

    if not holds_versions(key) and compares_dates(wanted, label):
        return _compare_dates(sign, wanted, label)

    bound, actual = read_amount(wanted), read_amount(label)
    is_measure = form_of_key(key) is Form.DECIMAL
    if bound and actual and not holds_versions(key):
        readings = _compare_amounts(key, sign, bound, actual)
        if not is_measure and _may_be_versions(wanted, label):
            readings.add(_compare_versions(sign, wanted, label))
        return readings.pop() if len(readings) == 1 else None
    # A label such as `free` satisfies no bound. One such as `2x10Gbit` or `3.10,3.12` may, but cannot be ordered.
    wants_amount = not holds_versions(key) and (is_measure or (bound is not None and bound.has_known_unit))
    if wants_amount or "," in label:
        return None if any(map(str.isdigit, label)) else False
    return _compare_versions(sign, wanted, label, is_series=holds_versions(key))


def any_holds(results: Iterable[bool | None]) -> bool | None:
    """Returns True if any result is True; otherwise None if any is undecided; otherwise False."""
    found = set(results)
    return True if True in found else None if None in found else False


@functools.lru_cache(_CACHED_RESULTS)
def compare_as_number(key: str, sign: str, number: str, label: str) -> bool | None:
    """Compares a label with a number that has no unit but the key's. Returns None if the label is no such number."""
    bound, actual = read_amount(number), read_amount(label)
    return any(readings) if bound and actual and (readings := _compare_amounts(key, sign, bound, actual)) else None


def _equals(key: str, wanted: str, label: str) -> bool | None:
    if label in (wanted, native_value(key, wanted)):
        return True
    if wanted.lower() in TRUTH_WORDS:
        return TRUTH_WORDS[wanted.lower()] is TRUTH_WORDS.get(label.lower())
    if holds_versions(key):
        return bool(SERIES.fullmatch(wanted)) and _compare_versions("=", wanted, label, is_series=True)

    if not ((number := read_amount(wanted)) and (actual := read_amount(label))):
        return False
    if form_of_key(key) is not Form.DECIMAL:
        if not (_USUAL_NUMBER.fullmatch(number.digits) and _USUAL_NUMBER.fullmatch(actual.digits)):
            return False
        if _may_be_versions(wanted, label):  # `1.1` and `1.10` are one number, and two versions
            return None if number.number == actual.number else False
    if readings := _compare_amounts(key, "=", number, actual):
        return readings.pop() if len(readings) == 1 else None
    # `20` may mean the label `20ms`, whereas `7` and `7a` are two names.
    omits_unit = (number.is_bare and actual.has_known_unit) or (actual.is_bare and number.has_known_unit)
    return None if omits_unit and number.number == actual.number else False


def _may_be_versions(*numbers: str) -> bool:
    return all(map(_NUMBER_OR_VERSION.fullmatch, numbers))


def _compare_amounts(key: str, sign: str, wanted: Amount, label: Amount) -> set[bool]:
    return {_OPERATORS[sign](*numbers) for numbers in in_common_unit(key, label, wanted)}


def _compare_dates(sign: str, wanted: str, label: str) -> bool | None:
    """Compares a label with a date. A word such as `never` satisfies no bound, but `June 2027` is undecided."""
    if not any(map(str.isdigit, label)):
        return False
    readings = {_compare_versions(sign, *pair) for pair in comparable_pairs(wanted, label)}
    return readings.pop() if len(readings) == 1 else None


def _compare_versions(sign: str, wanted: str, label: str, *, is_series: bool = False) -> bool:
    """Compares two versions. With `is_series`, dotted numbers such as 6.1 stand for all versions 6.1.x."""
    start, actual = version_key(wanted), version_key(label)
    if start is None or actual is None:
        return False
    if sign in (">=", "<"):
        return (actual >= start) is (sign == ">=")
    end = sort_key_above_version_variants(wanted)
    if is_series and SERIES.fullmatch(wanted):
        # An empty suffix sorts first, even before that of a pre-release.
        numbers = [int(number) for number in wanted.split(".")]
        end = (*numbers[:-1], numbers[-1] + 1), ()
        if len(numbers) < _NUMBERS_OF_RELEASE:
            start = version_numbers(wanted) or (), ()
    return start <= actual < end if sign == "=" else (actual < end) is (sign == "<=")


def shape_and_rank(key: str, label: str) -> tuple[str, Any]:
    """Returns a label's place in an index. Among labels of one shape, every reading orders them by their rank.

    The shape is "" for a label that is related to other values in some further way: a list, a word such as `yes`, a
    pre-release, which is below its series and yet in it, or a date that ends with its year.
    """
    if "," in label or label.lower() in TRUTH_WORDS:
        return "", label
    version = version_key(label)
    if version and holds_versions(key) and version[1][0] < (0,):
        return "", label
    if year_first_readings(label):
        return ("date", version) if is_year_first(label) else ("", label)
    if amount := read_amount(label):
        # Hide the digits of the number, but keep the count of its decimals: versions order 0.3 and 0.25 the other way.
        return _FIRST_NUMBER.sub(lambda number: "#" + "#" * len(number[1] or ""), label, count=1), amount.number
    return ("version", version) if version else (f"text {any(map(str.isdigit, label))}", label)
