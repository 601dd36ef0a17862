"""Shows the position of a syntax error in a requirement."""

from __future__ import annotations

from ..errors import BadRequirement

# Limit of characters. Longer requirements are cut around the error.
_SHOWN_CHARACTERS = 100


def with_caret(error: BadRequirement, text: str) -> BadRequirement:
    """Returns the error with the text and a caret under the column."""
    column = error.details.get("column")
    if not isinstance(column, int):
        return error
    place = min(max(column - 1, 0), len(text))
    start = max(0, min(place - _SHOWN_CHARACTERS // 2, len(text) - _SHOWN_CHARACTERS))
    line = "".join(c if c.isprintable() else " " for c in text[start : start + _SHOWN_CHARACTERS])
    message = f"column {column}: {error.message}\n  {line}\n  {' ' * (place - start)}^"
    return BadRequirement(message, hint=error.hint, column=column)


# Escapes unprintable text, because names, labels and messages come from other machines.


def printable(text: str) -> str:
    return text if text.isprintable() else "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in text)
