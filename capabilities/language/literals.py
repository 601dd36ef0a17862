"""Parses one value in a requirement, as a number, an amount of memory, a version or text, depending on its key.

In these functions, `label` is shoal's definition of the label or device field. It is None for a user-defined key.
"""

import re

from ..requirement.form_terms import MAJOR_VERSION, Unquoted, is_compared_as_written
from ..requirement.format import FALSE, TRUE, needs_size_unit, value_format_of
from ..values.amounts import AMOUNT, AmountError, parse_label_text_to_int, rounded_size_range
from ..values.errors import short_repr
from ..values.forms import Form
from ..values.label_text import BOOL_WORDS
from ..values.labels import NODE_STATES, LabelDefinition, closest_key
from ..values.values import INT, CapValue, Kind

# No major version of CUDA or of a compute capability comes near 30. From there on, a number such as 86 or 120 is a name
# without its point, as in `sm_86` or `cu120`. From 200 on, it is a version as labels store it: 809 is 8.9.
_VERSIONS_WITHOUT_POINT = range(30, 200)
# CUDA's headers write 12.4 as 12040.
_MIN_CUDA_HEADER_VALUE = 10_000
_VERSION = re.compile(r"v[0-9].*", re.DOTALL)
# Matches a unit of memory. It tells an amount such as `24GB` from a version that ends in letters, such as `1.1b`.
_MEMORY_UNIT = re.compile(r"[KMGTP]i?|[KMGTPkmgtp]i?[Bb]")


def parse_as_written(key: str, sign: str, raw: str) -> Unquoted | None:
    """Returns an unquoted value as an item of a `FormTerm`, or None if the value is to be parsed into a type."""
    return Unquoted(raw) if is_compared_as_written(key, sign, raw) else None


def parse_unquoted_value(key: str, label: LabelDefinition | None, raw: str) -> CapValue:
    """Parses an unquoted value after `=`, `!=` or in a list."""
    if raw in (TRUE, FALSE):
        return raw == TRUE
    if key == "node.state" and raw not in NODE_STATES:
        closest = closest_key(raw, NODE_STATES)
        hint = f"did you mean {closest}?" if closest else "the states are " + ", ".join(NODE_STATES)
        raise AmountError(problem=f"node.state is never {short_repr(raw)}", hint=hint)
    if label is not None and label.kind is Kind.STR:
        return raw
    if label is not None and label.kind is Kind.BOOL and raw.isalpha():
        return BOOL_WORDS.get(raw.lower(), raw)
    number = _parse_int(key, label, raw, "=")
    return raw if number is None else number


def parse_unquoted_bound(key: str, label: LabelDefinition | None, raw: str, operator: str) -> int | str:
    """Parses the unquoted value after `>=`, `<=`, `>` or `<`. Returns an Int, or a version as text."""
    if _VERSION.fullmatch(raw):
        return raw
    # Pick the end of a range of Ints so that `>=` and `<=` include the whole range, and `>` and `<` exclude it.
    if int_range := parse_int_range(key, label, raw):
        smallest, largest = int_range
        return smallest if operator in (">=", "<") else largest
    is_text_label = label is not None and label.kind is Kind.STR
    number = None if is_text_label else _parse_int(key, label, raw, operator)
    if number is not None:
        return number
    may_hold_version = is_text_label or label is None
    if may_hold_version and raw[:1].isdigit() and not _looks_like_memory(raw):
        return raw
    raise _invalid_bound_error(key, label, raw, operator)


def _parse_int(key: str, label: LabelDefinition | None, raw: str, operator: str) -> int | None:
    """Converts a value to the Int that the label stores. Raises AmountError for a number that cannot be meant."""
    form = value_format_of(key, label)
    number = parse_label_text_to_int(key, raw, form)
    if number is None or not INT.fullmatch(raw):
        return number
    typed = int(raw)
    if needs_size_unit(label, typed):
        # Suggest GB and not GiB, because a card that is sold as 24 GB has a little less than 24 GiB.
        hint = f"write {key}{operator}{raw}GB, or {key}{operator}{raw}MiB"
        raise AmountError(problem=f"{key}{operator}{raw} has no unit", hint=hint)
    # `cuda<99` is a way to say "any version".
    is_any_cuda = key == "cuda" and raw == "99" and operator in ("<", "<=")
    is_from_header = typed >= _MIN_CUDA_HEADER_VALUE
    if form is Form.HUNDREDS and (is_from_header or typed in _VERSIONS_WITHOUT_POINT) and not is_any_cuda:
        meant = f"{typed // 1000}.{typed % 1000 // 10}" if is_from_header else typed / 10
        raise AmountError(problem=f"{key} has no version {raw}", hint=f"write {key}{operator}{meant}")
    return number


def parse_int_range(key: str, label: LabelDefinition | None, raw: str) -> tuple[int, int] | None:
    """Returns the least and the greatest Int for a value that stands for several, and None for any other value.

    Such a value is a size as shoal's tables round it, like `24.0G`, or a major version, like the 8 in `compute=8`.
    """
    form = value_format_of(key, label)
    if form is Form.HUNDREDS and MAJOR_VERSION.fullmatch(raw):
        return int(raw) * 100, int(raw) * 100 + 99
    return rounded_size_range(raw) if form is Form.MEBIBYTES else None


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
    if AMOUNT.fullmatch(raw):
        unit = f", in {label.unit}" if label is not None and label.unit else ""
        return AmountError(problem=f"{key} takes no unit", hint=f"write a whole number{unit}")
    may_be_text = raw[:1].isalpha() and (label is None or label.kind is Kind.STR)
    hint = f"write {key}={raw} for equality" if may_be_text else f"example: {key}{operator}5"
    wanted = value_format_of(key, label).value
    return AmountError(
        problem=f"{key}{operator} must be followed by {wanted}, or by a version such as v5.15", hint=hint
    )
