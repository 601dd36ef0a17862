"""Parses one value in a requirement, as a number, an amount of memory, a version or text, depending on its key.

In these functions, `label` is shoal's definition of the label or device field. It is None for a user-defined key.
"""

import re

from ..requirement.faults import BOUND_SIGNS
from ..requirement.form_terms import Unquoted, value_range_for_comparison
from ..requirement.format import FALSE, TRUE, value_format_of
from ..values.amounts import AMOUNT, AmountError, parse_label_text_to_int, rounded_size_range
from ..values.decimals import fixed_point_or_none
from ..values.forms import Form
from ..values.label_text import BOOL_WORDS
from ..values.labels import LabelDefinition, closest_key, lookup_label
from ..values.synonyms import translate_foreign_label_key
from ..values.units import has_unconvertible_unit
from ..values.values import INT, CapValue, Kind

_VERSION = re.compile(r"v[0-9].*", re.DOTALL)
# Matches a unit of memory. It tells an amount such as `24GB` from a version that ends in letters, such as `1.1b`.
_MEMORY_UNIT = re.compile(r"[KMGTP]i?|[KMGTPkmgtp]i?[Bb]")


def parse_quantity_or_version_prefix(key: str, sign: str, raw: str) -> Unquoted | None:
    """Parses an unquoted number such as the 0.5 in `price<0.5`, or a version prefix such as the 6.1 in `kernel=6.1`.

    Returns None for any other value. The caller then parses it as an ordinary integer or string.
    """
    # A size such as `2TB` is not read as a plain number, because only keys that end in `_mb` accept memory units.
    if value_range_for_comparison(key, sign, raw) is None or _looks_like_memory(raw):
        return None
    # If a unit cannot be converted, test for equal text. Otherwise `bandwidth=10gbps` would match `10mbps`.
    if sign not in BOUND_SIGNS and has_unconvertible_unit(key, raw):
        return None
    return Unquoted(raw)


def parse_unquoted_value(key: str, label: LabelDefinition | None, raw: str) -> CapValue:
    """Parses an unquoted value after `=`, `!=` or in a list."""
    if raw in (TRUE, FALSE):
        return raw == TRUE
    if label is not None and label.kind is Kind.STR:
        return raw
    if label is not None and label.kind is Kind.BOOL and raw.isalpha():
        return BOOL_WORDS.get(raw.lower(), raw)
    number = parse_label_text_to_int(key, raw, value_format_of(key, label))
    return raw if number is None else number


def parse_unquoted_bound(key: str, label: LabelDefinition | None, raw: str, operator: str) -> int | str:
    """Parses the unquoted value after `>=`, `<=`, `>` or `<`. Returns an Int, or a version as text."""
    if _VERSION.fullmatch(raw):
        return raw
    # shoal prints sizes rounded, so `24.0G` covers a small range of sizes. Pick the end of that range so that `>=` and
    # `<=` include the whole range, and `>` and `<` exclude it.
    if size_range := parse_rounded_size_as_mb_range(key, label, raw):
        smallest, largest = size_range
        return smallest if operator in (">=", "<") else largest
    is_text_label = label is not None and label.kind is Kind.STR
    number = None if is_text_label else parse_label_text_to_int(key, raw, value_format_of(key, label))
    if number is not None:
        return number
    may_hold_version = is_text_label or label is None
    if may_hold_version and raw[:1].isdigit() and not _looks_like_memory(raw):
        return raw
    raise _invalid_bound_error(key, label, raw, operator)


def parse_rounded_size_as_mb_range(key: str, label: LabelDefinition | None, raw: str) -> tuple[int, int] | None:
    """Returns the range of sizes, in MiB, that a rounded size such as `24.0G` stands for.

    Users copy such sizes from shoal's output. Returns None if the key is not an amount of memory, or if `raw` is not in
    the format that shoal prints.
    """
    return rounded_size_range(raw) if value_format_of(key, label) is Form.MEBIBYTES else None


def parse_quoted_bound(key: str, label: LabelDefinition | None, text: str, operator: str) -> int | str:
    """Parses the quoted value after `>=`, `<=`, `>` or `<`, which must be a version or an amount of memory.

    Users have to quote a version that contains spaces or brackets.
    """
    if value_format_of(key, label) is Form.MEBIBYTES and _looks_like_memory(text):
        return parse_unquoted_bound(key, label, text, operator)
    is_text = label.kind is Kind.STR if label is not None else not INT.fullmatch(text)
    if _VERSION.fullmatch(text) or (is_text and re.match("[0-9]", text)):
        return text
    problem = f"expected a number or a version after {key}{operator}, got quoted text"
    raise AmountError(problem=problem, hint=f"remove the quotes, as in {key}{operator}5")


def _looks_like_memory(raw: str) -> bool:
    match = AMOUNT.fullmatch(raw)
    return match is not None and _MEMORY_UNIT.fullmatch(match[3]) is not None


def check_label_takes_pattern(key: str, label: LabelDefinition | None, raw: str) -> None:
    """Raises AmountError if a wildcard pattern is used on an integer or boolean label. Patterns match only strings."""
    if label is not None and label.kind is not Kind.STR:
        hint = f"write {key} 8..16 for a range" if label.kind is Kind.INT else f"write {key} or not {key}"
        raise AmountError(
            problem=f"the pattern {raw} matches only text, but {key} has type {label.kind.value}", hint=hint
        )


def _invalid_bound_error(key: str, label: LabelDefinition | None, raw: str, operator: str) -> AmountError:
    """Builds the error for an invalid value after `>=`, `<=`, `>` or `<`, with a hint at the likely intent."""
    if label is None and fixed_point_or_none(raw) is not None:
        return AmountError(problem=f"{raw} is not an Int or a version", hint=f"write {key}{operator}number({raw})")
    # The value has a unit, so the user may have meant a similar key that holds memory, such as `ram_mb` for `ram`.
    if AMOUNT.fullmatch(raw):
        candidates = (key.lower() + "_mb", key.lower(), translate_foreign_label_key(key), closest_key(key))
        meant_key = next((name for name in candidates if name and lookup_label(name)), "")
        holds_memory = meant_key.endswith("_mb")
        hint = f"did you mean {meant_key}?" if holds_memory else "only keys that end in _mb take a unit of memory"
        return AmountError(problem=f"{key} is not an amount of memory", hint=hint)
    may_be_text = raw[:1].isalpha() and (label is None or label.kind is Kind.STR)
    hint = f"write {key}={raw} for equality" if may_be_text else f"example: {key}{operator}5"
    wanted = value_format_of(key, label).value
    return AmountError(
        problem=f"{key}{operator} must be followed by {wanted}, or by a version such as v5.15", hint=hint
    )
