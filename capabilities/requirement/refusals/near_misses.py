"""Tells a typing error, such as `ofice`, from a word that merely names nothing today, such as `us-east-c`."""

from __future__ import annotations

from collections.abc import Iterable

from .known_nodes import has_digit

# Shorter words are one edit away from too many others: `ssd` from `ssh`.
_MIN_LETTERS = 4


def may_be_mistyped(word: str) -> bool:
    """Returns False for a short word, and for one with digits, which is usually one of a series such as `rack12`."""
    return not has_digit(word) and sum(map(str.isalpha, word)) >= _MIN_LETTERS


def near_misses(word: str, known: Iterable[str]) -> list[str]:
    """Returns the known words of which `word` seems to be a typing error, sorted. Letter case is no edit."""
    if not may_be_mistyped(word):
        return []
    lengths, lower = range(len(word) - 1, len(word) + 2), word.lower()
    similar = (each for each in known if len(each) in lengths and each != word)
    return sorted(each for each in similar if _is_at_most_one_slip_apart(lower, each.lower()))


def _is_at_most_one_slip_apart(first: str, second: str) -> bool:
    """Returns True if at most one character is added or changed, or two neighbours are swapped.

    A changed last character does not count, because it tells the members of a series apart: `us-east-b`, `us-east-c`.
    Nor does a changed first one, which mostly makes another word: `draining`, `training`.
    """
    if first[:1] != second[:1] and first[-1:] != second[-1:]:  # a quick test that rules out most pairs
        return False
    short, long = sorted((first, second), key=len)
    at = next((at for at, character in enumerate(short) if character != long[at]), len(short))
    short, long = short[at:], long[at:]
    if len(short) != len(long):
        return short == long[1:]
    is_swap = short[:2] == long[1::-1] and short[2:] == long[2:]
    return is_swap or (at > 0 and len(short) > 1 and short[1:] == long[1:])
