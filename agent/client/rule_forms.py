"""Converts the value of a placement rule between the text of its flag and its form in a call's `options`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ..errors import UsageError

# The same limits as in `shoal.placement`, which is not imported here. The agent checks them too.
_MAX_WEIGHT = 1000
_MAX_SKEW = 64
# Limit of the digits in a number, because `int` raises ValueError for very long text.
_DIGITS = 20


class RuleForm:
    """The form of a rule whose value is one text. Subclasses describe the other forms."""

    is_repeatable: bool = False
    nodes_field: str = ""
    """The field of the value that names the nodes which already run the work, if there is such a field."""

    def parse(self, typed: Any) -> Any:
        """Returns the value for the flag's text, or for all texts of a repeatable flag. Raises UsageError."""
        return typed

    def texts(self, value: Any) -> list[str]:
        """Returns the text for each use of the flag that gives this value. Defaults are left out."""
        return [str(value)]

    def named_nodes(self, value: Any) -> Sequence[str]:
        """Returns the nodes in the value's `nodes_field`."""
        if not self.nodes_field:
            return ()
        return value.get(self.nodes_field) or ()


class ListForm(RuleForm):
    """A list of texts, one for each use of the flag."""

    is_repeatable = True

    def texts(self, value: Any) -> list[str]:
        return list(value)


class NamesForm(ListForm):
    """A list of names, which commas may separate too."""

    def parse(self, typed: Sequence[str]) -> list[str]:
        return [name.strip() for names in typed for name in names.split(",")]


class AntiAffinityForm(RuleForm):
    """`LABEL`."""

    nodes_field = "apart_from"

    def parse(self, typed: str) -> dict[str, Any]:
        return {"label": typed}

    def texts(self, value: Any) -> list[str]:
        return [value["label"]]


class SpreadForm(RuleForm):
    """`LABEL` or `LABEL:SKEW`."""

    nodes_field = "placed"

    def parse(self, typed: str) -> dict[str, Any]:
        label, _, skew = typed.partition(":")
        if skew and not _is_at_most(skew, _MAX_SKEW):
            raise UsageError(f"--spread: expected a SKEW from 1 to {_MAX_SKEW} in LABEL:SKEW, got {skew!r}")
        return {"label": label, "max_skew": int(skew or 1)}

    def texts(self, value: Any) -> list[str]:
        if value.get("max_skew") in (None, 1):
            return [value["label"]]
        return [f"{value['label']}:{value['max_skew']}"]


class PreferenceForm(ListForm):
    """`REQ` or `WEIGHT:REQ`. The two cannot be confused, because no label key begins with a digit."""

    def parse(self, typed: Sequence[str]) -> list[dict[str, Any]]:
        return [_preference(text) for text in typed]

    def texts(self, value: Any) -> list[str]:
        return [_preference_text(each["requirement"], each.get("weight")) for each in value]


def _preference(text: str) -> dict[str, Any]:
    weight, colon, requirement = text.partition(":")
    digits = weight.removeprefix("-")
    if not (colon and digits.isascii() and digits.isdigit()):
        return {"requirement": text}
    if not _is_at_most(digits, _MAX_WEIGHT):
        raise UsageError(f"--prefer: expected a weight from -{_MAX_WEIGHT} to {_MAX_WEIGHT}, got {weight!r}")
    return {"requirement": requirement, "weight": int(weight)}


def _preference_text(requirement: object, weight: int | None) -> str:
    if weight in (None, 1):
        return str(requirement)
    return f"{weight}:{requirement}"


def _is_at_most(digits: str, maximum: int) -> bool:
    return digits.isascii() and digits.isdigit() and len(digits) <= _DIGITS and int(digits) <= maximum
