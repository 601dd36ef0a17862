"""Parses the value of a label in a flag, variable or argument. Used by `config` and the command line.

The rules are those of the requirement language, so the text that sets a label also finds it. One difference: text that
needs quotes in a requirement, such as text with a space, needs no quotes here.
"""

from __future__ import annotations

from ...capabilities.values.errors import RequirementSyntaxError
from ...capabilities.values.quoting import quote, unquote
from ...capabilities.values.values import BARE_MB, INT, INT_CHARACTERS, INT_MAX, INT_MIN

_QUOTES = ('"', "'")


class NoLabelText(ValueError):
    """Text that cannot be parsed as the value of a label. The message says why."""


def label_from_text(given: str) -> bool | int | str:
    """Parses a label's value.

    `true` and `false` are Bool. Whole numbers without leading zeros are Int. Quoted text and all other text are Str.

    Raises:
        NoLabelText: the number has more than 64 bits, or the quoted text is malformed.
    """
    if given in ("true", "false"):
        return given == "true"
    if INT.fullmatch(given):
        if len(given) > INT_CHARACTERS or not INT_MIN <= int(given) <= INT_MAX:
            raise NoLabelText("the number has more than 64 bits; quote it to make it a Str")
        return int(given)
    return _unquoted(given) if given.startswith(_QUOTES) else given


def small_amount(key: str, value: object) -> str:
    """Returns a warning about a label such as `gpu_vram_mb=24`, which means 24 MiB; else an empty text."""
    if not key.endswith("_mb") or type(value) is not int or not 1 < value < BARE_MB:
        return ""
    return f"{key}={value} means {value} MiB; write {key}={value}GiB for GiB"


def label_text(value: bool | int | str) -> str:  # noqa: FBT001 - a value, not a switch
    """Returns the text that `label_from_text` parses to this value.

    A Str is quoted where it could be read as another type: `"true"`, `"7"`, `""`.
    """
    if isinstance(value, bool):
        return "true" if value else "false"
    if not isinstance(value, str):
        return str(value)
    plain = value not in ("", "true", "false") and not INT.fullmatch(value) and not value.startswith(_QUOTES)
    return value if plain and value == value.strip() else quote(value)


def _unquoted(given: str) -> str:
    try:
        content, end = unquote(given, 0)
    except RequirementSyntaxError as error:
        raise NoLabelText(error.problem + (f"; {error.hint}" if error.hint else "")) from None
    if end != len(given):
        raise NoLabelText("text follows the closing quote; put the whole value inside the quotes")
    return content
