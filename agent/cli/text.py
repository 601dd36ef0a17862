"""Text helpers for all commands: escaping, plurals, shortened lists, and the caret under a syntax error."""

from __future__ import annotations

from ..errors import BadRequirement

# Limit of characters. Longer requirements are cut around the error.
_SHOWN_CHARACTERS = 100


def with_caret(error: BadRequirement, text: str) -> BadRequirement:
    """Returns a copy of the error that quotes the requirement `text`, with a caret under the faulty column."""
    column = error.details.get("column")
    if not isinstance(column, int):
        return error
    position = min(max(column - 1, 0), len(text))
    start = max(0, min(position - _SHOWN_CHARACTERS // 2, len(text) - _SHOWN_CHARACTERS))
    line = "".join(c if c.isprintable() else " " for c in text[start : start + _SHOWN_CHARACTERS])
    message = f"column {column}: {error.message}\n  {line}\n  {' ' * (position - start)}^"
    return BadRequirement(message, hint=error.hint, column=column)


def by_count(count: int, singular: str, plural: str) -> str:
    """Returns the form of a word that agrees with the count."""
    return singular if count == 1 else plural


def counted(count: int, noun: str) -> str:
    """Returns the count with a regular noun: `1 node`, `2 nodes`."""
    return f"{count} {noun}{by_count(count, '', 's')}"


def and_more(shown: list[str], total: int) -> str:
    """Joins the shown items of a list, and says how many of `total` are left out: `a, b and 3 more`."""
    text = ", ".join(shown)
    return f"{text} and {total - len(shown)} more".lstrip() if total > len(shown) else text


def escaped(text: str) -> str:
    """Replaces unprintable characters, because names, labels and messages come from other machines."""
    return text if text.isprintable() else "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in text)
