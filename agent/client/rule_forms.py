"""Converts the value of a placement rule between its command-line text and its value in a call's `options`.

Each rule in `placement_rules.RULES` has one of these converters as its `form`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ..errors import UsageError

# Maximum weight of `--prefer` and maximum skew of `--spread`. These repeat the limits in `shoal.placement`, to avoid
# importing that package. The agent also checks them.
_MAX_WEIGHT = 1000
_MAX_SKEW = 64
# Maximum number of digits in a number, because `int` raises ValueError for very long text.
_MAX_DIGITS = 20


class RuleFlagConverter:
    """Converts between a placement rule's command-line text and its value in a call's `options`.

    This base class handles a rule whose value is a single string. Subclasses handle lists and dicts.
    """

    is_repeatable: bool = False
    nodes_field: str = ""
    """The key under which the rule's value lists the nodes that already run the work, such as "placed", or else ""."""

    def parse(self, flag_text: Any) -> Any:
        """Converts a flag's command-line text to the rule's value. Raises UsageError if the text is invalid.

        For a repeatable flag, `flag_text` is the list of the texts of all its occurrences.
        """
        return flag_text

    def format_flag_values(self, value: Any) -> list[str]:
        """Converts a placement rule's value back to command-line text, one string for each occurrence of the flag.

        Defaults are omitted. For example, a spread over racks with the default skew becomes `["rack"]`, not
        `["rack:1"]`.
        """
        return [str(value)]

    def already_placed_nodes(self, value: Any) -> Sequence[str]:
        """Returns the nodes that already run the work, which a rule such as `spread` must take into account."""
        if not self.nodes_field:
            return ()
        return value.get(self.nodes_field) or ()


class ListFlagConverter(RuleFlagConverter):
    """Converts a repeatable flag, whose value is a list with one string for each occurrence of the flag."""

    is_repeatable = True

    def format_flag_values(self, value: Any) -> list[str]:
        return list(value)


class NameListFlagConverter(ListFlagConverter):
    """Converts a repeatable flag, each occurrence of which gives one name or several comma-separated names."""

    def parse(self, flag_text: Sequence[str]) -> list[str]:
        return [name.strip() for names in flag_text for name in names.split(",")]


class AntiAffinityFlagConverter(RuleFlagConverter):
    """Converts the text `LABEL` of the flag `--anti-affinity` to and from the dict `{"label": LABEL}`."""

    nodes_field = "apart_from"

    def parse(self, flag_text: str) -> dict[str, Any]:
        return {"label": flag_text}

    def format_flag_values(self, value: Any) -> list[str]:
        return [value["label"]]


class SpreadFlagConverter(RuleFlagConverter):
    """Converts the text `LABEL` or `LABEL:SKEW` of the flag `--spread` to and from a dict."""

    nodes_field = "placed"

    def parse(self, flag_text: str) -> dict[str, Any]:
        label, _, skew = flag_text.partition(":")
        if skew and not _is_whole_number_at_most(skew, _MAX_SKEW):
            raise UsageError(f"--spread: expected a SKEW from 1 to {_MAX_SKEW} in LABEL:SKEW, got {skew!r}")
        return {"label": label, "max_skew": int(skew or 1)}

    def format_flag_values(self, value: Any) -> list[str]:
        if value.get("max_skew") in (None, 1):
            return [value["label"]]
        return [f"{value['label']}:{value['max_skew']}"]


class PreferenceFlagConverter(ListFlagConverter):
    """Converts the texts `REQUIREMENT` or `WEIGHT:REQUIREMENT` of the flag `--prefer` to and from dicts.

    A leading number is always a weight, because no label key in a requirement begins with a digit.
    """

    def parse(self, flag_text: Sequence[str]) -> list[dict[str, Any]]:
        return [_parse_preference(text) for text in flag_text]

    def format_flag_values(self, value: Any) -> list[str]:
        return [_format_preference(entry["requirement"], entry.get("weight")) for entry in value]


def _parse_preference(text: str) -> dict[str, Any]:
    weight, colon, requirement = text.partition(":")
    digits = weight.removeprefix("-")
    if not (colon and digits.isascii() and digits.isdigit()):
        return {"requirement": text}
    if not _is_whole_number_at_most(digits, _MAX_WEIGHT):
        raise UsageError(f"--prefer: expected a weight from -{_MAX_WEIGHT} to {_MAX_WEIGHT}, got {weight!r}")
    return {"requirement": requirement, "weight": int(weight)}


def _format_preference(requirement: object, weight: int | None) -> str:
    if weight in (None, 1):
        return str(requirement)
    return f"{weight}:{requirement}"


def _is_whole_number_at_most(digits: str, maximum: int) -> bool:
    return digits.isascii() and digits.isdigit() and len(digits) <= _MAX_DIGITS and int(digits) <= maximum
