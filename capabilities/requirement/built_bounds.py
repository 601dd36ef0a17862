"""Turns the numbers that a program gives to the builder, such as `1.5 * 65536` or `8.6`, into terms."""

import re

from ..values.amounts import AMOUNT, parse_size_mb
from ..values.decimals import parse_fixed_point
from ..values.errors import ValueRefused
from ..values.forms import Form
from ..values.labels import LABELS, form_of_key
from ..values.values import INT, Kind, check_int
from .advertised_sizes import GPU_SIZE_KEYS, with_advertised_size
from .form_terms import MAJOR_VERSION, FormTerm, Unquoted
from .numbers import NUMBER_TERMS, number_text
from .terms import Constraint, Equals, NotEquals, int_bound_term


def int_bound(key: str, sign: str, bound: object) -> Constraint:
    """Returns the term for `>=` or `<=` an Int. A whole float counts as one, and so does a size such as `"64GiB"`."""
    if isinstance(bound, str) and form_of_key(key) is Form.MEBIBYTES and AMOUNT.fullmatch(bound):
        term = int_bound_term(key, sign, parse_size_mb(bound, "bound"))
        return with_advertised_size(term, sign, bound) if key in GPU_SIZE_KEYS else term
    if isinstance(bound, float) and not bound.is_integer():
        raise ValueRefused("bound", "a whole number", bound, f"use {'min' if sign == '>=' else 'max'}_number")
    return int_bound_term(key, sign, int(bound) if isinstance(bound, float) else check_int(bound))


def number_term(key: str, sign: str, number: object) -> Constraint:
    """Returns the term that compares a label with a decimal number. A detected label gets a term of its own type."""
    label = LABELS.get(key)
    if label is None or not (label.kind is Kind.INT or label.form is Form.VERSION):
        return NUMBER_TERMS[sign](key, number)
    text = number_text(number)
    if label.form is Form.VERSION:
        if not INT.fullmatch(text):  # as numbers, the versions 3.1 and 3.10 are one
            raise ValueRefused("number", f"a whole number for {key}", number, "give a version as text to min_version")
        return FormTerm(key, sign, [Unquoted(text)])
    below, above = (_version_int(key, text),) * 2 if label.form is Form.HUNDREDS else _nearest_ints(text)
    if sign not in ("=", "!="):
        return int_bound_term(key, sign, above if sign in (">=", "<") else below)
    if below != above:
        raise ValueRefused("number", f"a whole number for {key}", number)
    return Equals(key, below) if sign == "=" else NotEquals(key, below)


def _version_int(key: str, text: str) -> int:
    """Returns a version such as 8.6 as its label stores it, 806."""
    major, _, minor = text.partition(".")
    if not MAJOR_VERSION.fullmatch(major) or not re.fullmatch("[0-9]{0,2}", minor):
        raise ValueRefused("number", f"a version of {key}, such as 8.6 or 12.4", text)
    return int(major) * 100 + int(minor or 0)


def _nearest_ints(text: str) -> tuple[int, int]:
    """Returns the greatest Int that is not above the number, and the least that is not below it."""
    whole, rest = divmod(parse_fixed_point(text), parse_fixed_point("1"))
    return whole, whole + bool(rest)
