"""Parses numbers in the written form of their label: `64GiB`, `5m`, `12.4`.

Requirements, tasks and labels use it, so the same text means the same number everywhere.
"""

import re

import attrs

from .errors import CapabilityError, ValueRefused, shown
from .labels import Form, form_for, lookup
from .values import INT, INT_CHARACTERS, INT_MAX, CapValue, check_value

# Unit -> its size in bytes. Units are case-sensitive.
UNITS = {
    "KB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12, "PB": 10**15,
    "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40, "PiB": 2**50,
    # The command line prints amounts with these units (powers of two), so printed amounts can be typed.
    "K": 2**10, "M": 2**20, "G": 2**30, "T": 2**40, "P": 2**50,
    # The units of Kubernetes.
    "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40, "Pi": 2**50,
}  # fmt: skip
MEBIBYTE = 2**20
# Unit of time -> its length in seconds.
TIMES = {"s": 1, "m": 60, "h": 3600, "d": 86400}

AMOUNT = re.compile(r"([0-9]{1,19})(?:\.([0-9]{1,9}))?([A-Za-z]+)")
_TWO_NUMBERS = re.compile(r"([0-9]{1,17})\.([0-9]{1,2})")
_TIME = re.compile(r"([0-9]{1,9})([smhd])")


@attrs.define
class AmountError(CapabilityError):
    """A value that does not fit its label. The parser adds the column."""

    problem: str
    hint: str = ""


class UnitError(AmountError):
    """An amount with an unknown unit, or below 1 MiB."""


def read_int(key: str, raw: str, form: Form) -> int | None:
    """Parses an Int in this form. Returns None for a word; raises AmountError for an invalid number."""
    if INT.fullmatch(raw):
        if len(raw) > INT_CHARACTERS:
            raise AmountError(problem="the number does not fit into 64 bits", hint=f"the largest is {INT_MAX}")
        number = int(raw)
        # `cuda>=12` means CUDA 12.0, not 0.12; 1204 already has the form of the label.
        return number * 100 if form is Form.HUNDREDS and 0 <= number < 100 else number
    if form is Form.PLAIN or not raw[:1].isdigit():
        return None
    if form is Form.HUNDREDS:
        match = _TWO_NUMBERS.fullmatch(raw)
        if match is None:
            raise AmountError(
                problem=f"expected a version of two numbers for {key}, got {shown(raw)}", hint=f"write {key}>=12.4"
            )
        return int(match[1]) * 100 + int(match[2])
    return _seconds(key, raw) if form is Form.SECONDS else _mebibytes(key, raw)


def _seconds(key: str, raw: str) -> int:
    match = _TIME.fullmatch(raw)
    if match is None:
        raise AmountError(
            problem=f"expected a time for {key}, got {shown(raw)}",
            hint=f"write a number of seconds or {key}<=5m; units are s, m, h, d",
        )
    return int(match[1]) * TIMES[match[2]]


def _mebibytes(key: str, raw: str) -> int:
    """Converts an amount such as `24GB` to MiB, rounded down.

    A non-zero amount below 1 MiB is an error: it would become 0, a lower bound that every node satisfies.
    """
    match = AMOUNT.fullmatch(raw)
    if match is None:
        raise AmountError(
            problem=f"expected an amount of memory for {key}, got {shown(raw)}",
            hint=f"write a number of MiB or {key}>=24GB",
        )
    whole, fraction, unit = match[1], match[2] or "", match[3]
    size = UNITS.get(unit)
    if size is None:
        raise UnitError(problem=f"unknown unit {unit}", hint=_nearest_unit(unit))
    digits = int(whole + fraction)
    amount = digits * size // (10 ** len(fraction) * MEBIBYTE)
    if digits and not amount:
        is_likely_typo = unit[0] == "K" and int(whole) > 0
        hint = f"did you mean {whole}MiB or {whole}GiB?" if is_likely_typo else "the smallest amount is 1MiB"
        raise UnitError(problem=f"{raw} is less than 1 MiB", hint=hint)
    return amount


def _nearest_unit(unit: str) -> str:
    letter = unit[0].upper()
    if letter + "B" not in UNITS:
        return "units are MB, GB, TB (powers of ten) and MiB, GiB, TiB (powers of two)"
    return f"did you mean {letter}B (powers of ten) or {letter}iB (powers of two)?"


def label_value(key: str, value: object, path: str) -> CapValue:
    """Checks a label's value, and converts units for numeric labels: `64GiB` for `ram_mb` becomes 65536.

    If the value stayed text, the node would fail every bound such as `ram_mb>=16GiB`.

    Raises:
        ValueRefused: an invalid value, or text that is not a number for a numeric label.
    """
    checked = check_value(value, path)
    label = lookup(key)
    if label is None:  # an operator's own label may be any text; only an amount for a key with `_mb` is converted
        form = form_for(key) if isinstance(checked, str) and AMOUNT.fullmatch(checked) else Form.PLAIN
    else:
        form = label.form
    if isinstance(checked, bool) or form is Form.PLAIN:
        return checked
    try:
        number = read_int(key, str(checked), form)
    except AmountError as error:
        raise ValueRefused(path, form.value, value, error.hint) from None
    if number is None:
        raise ValueRefused(path, form.value, value)
    return number
