"""Refuses a typed requirement such as `gpu_nvidia, zone=a | zone=b`, whose comma binds more tightly than people expect.

Only the command line refuses it, because programs have built such texts. This module does not use the parser of
requirements, which is slow to import.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from ..errors import BadRequirement

FROM_PROGRAM_FLAG = "--from-program"
"""The first argument of a command that Python's `install` runs. Nobody has typed its requirements."""

# Matches the tokens that decide the structure, and those that can hide them: quoted text, and a decimal comma. The word
# `or` is an operator only after a complete term. `re` compiles this at first use.
_STRUCTURE = r"""(?ix)
    (?<![\w.\-/]) (?: "(?:\\.|[^"\\])*" | '[^']*' )
    | (?P<open>[(\[]) | (?P<close>[)\]])
    | (?P<comma>,(?![0-9]))
    | (?P<either> \|\|? | (?:(?<=[^\s=<>,|&!])\s+|(?<=[)\]"'])) or(?=[\s(!]) )
"""
_PREFERENCE_WEIGHT = r"-?[0-9]+:"


def refuse_comma_beside_alternative(*requirements: str | None) -> None:
    """Raises BadRequirement, with both readings, if a comma and a `|` or `or` stand outside all parentheses."""
    for typed in requirements:
        if typed and "," in typed and ("|" in typed or "or" in typed.lower()):
            _check_requirement(typed)


def _check_requirement(typed: str) -> None:
    weight = found[0] if (found := re.match(_PREFERENCE_WEIGHT, typed)) else ""
    text = typed.removeprefix(weight)
    commas, alternatives = (
        [span for kind, span in _outer_separators(text) if kind == it] for it in ("comma", "either")
    )
    if commas and alternatives:
        all_hold = weight + ", ".join(_grouped_parts(text, commas, alternatives))
        one_holds = weight + " | ".join(_grouped_parts(text, alternatives, commas))
        problem = "a comma beside an alternative can be read in two ways"
        raise BadRequirement(problem, hint=f"write {all_hold}, or {one_holds}", path="requirement")


def _outer_separators(text: str) -> Iterator[tuple[str | None, range]]:
    depth = 0
    for token in re.finditer(_STRUCTURE, text):
        depth += (token.lastgroup == "open") - (token.lastgroup == "close")
        if not depth:
            yield token.lastgroup, range(*token.span())


def _grouped_parts(text: str, separators: list[range], others: list[range]) -> Iterator[str]:
    """Splits the text at the separators. A part that contains one of the `others` is put in parentheses."""
    starts, ends = [0, *(each.stop for each in separators)], [*(each.start for each in separators), len(text)]
    for start, end in zip(starts, ends, strict=True):
        part = text[start:end].strip()
        yield f"({part})" if any(start <= other.start < end for other in others) else part
