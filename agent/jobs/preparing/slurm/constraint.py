"""Parses Slurm's `--constraint` into its alternatives. No I/O.

As in sbatch(1), `&` and `|` bind equally and from left to right, so `a|b&c` means `(a|b)&c`.
"""

from __future__ import annotations

import re
from typing import NamedTuple

_FEATURE = re.compile(r"[^&,|()\[\]*\s]+")
_COUNT = re.compile(r"\*[0-9]+")
_TOKEN = re.compile(rf"{_COUNT.pattern}|{_FEATURE.pattern}|\S")
_CLOSING_BY_OPENING = {"(": ")", "[": "]"}
# Limits on size: each `&` can multiply the alternatives, and each bracket is a level of recursion.
_MAX_ALTERNATIVES, _MAX_TOKENS = 256, 400
_EXPECTED = "features joined by & or |, such as gpu&(a100|h100)"

type _Alternatives = list[frozenset[str]]


class FeatureConstraint(NamedTuple):
    """A node satisfies the constraint if it has all features of one of the `alternatives`.

    With `is_matching`, written `[a|b]`, all nodes of a job must satisfy the same alternative.
    """

    text: str
    alternatives: _Alternatives
    is_matching: bool


def parse_constraint(text: str) -> FeatureConstraint:
    """Parses a constraint. Raises ValueError with the expected form.

    A count, as in `a*2`, asks for a feature on some of the job's nodes. It is met by requiring the feature of all.
    """
    tokens = [token for token in reversed(_TOKEN.findall(text)) if not _COUNT.fullmatch(token)]
    if len(tokens) > _MAX_TOKENS:
        raise ValueError("a shorter constraint")
    alternatives = _parse_expression(tokens)
    if tokens:
        raise ValueError(_EXPECTED)
    return FeatureConstraint(text, alternatives, is_matching="[" in text)


def _parse_expression(tokens: list[str]) -> _Alternatives:
    """Pops an expression off `tokens`, which are in reverse order."""
    alternatives = _parse_operand(tokens)
    while tokens and tokens[-1] in ("&", ",", "|"):
        operator = tokens.pop()
        others = _parse_operand(tokens)
        combined = alternatives + others if operator == "|" else [a | b for a in alternatives for b in others]
        alternatives = list(dict.fromkeys(combined))
        if len(alternatives) > _MAX_ALTERNATIVES:
            raise ValueError(f"at most {_MAX_ALTERNATIVES} alternatives")
    return alternatives


def _parse_operand(tokens: list[str]) -> _Alternatives:
    token = tokens.pop() if tokens else ""
    if _FEATURE.fullmatch(token):
        return [frozenset({token})]
    if token in _CLOSING_BY_OPENING:
        alternatives = _parse_expression(tokens)
        if tokens and tokens.pop() == _CLOSING_BY_OPENING[token]:
            return alternatives
    raise ValueError(_EXPECTED)
