"""Finds a requirement such as `gpu_nvidia, zone=a | zone=b`, whose comma binds more tightly than people expect.

The command line refuses it. A program or a task file gets a warning, because those may rely on the documented reading.
This module does not use the parser of requirements, which is slow to import.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Iterator
from typing import Any

from .logged_warnings import log_warnings_once

# Matches the tokens that decide the structure, and those that can hide them: quoted text, and a decimal comma. The word
# `or` is an operator only after a complete term. `re` compiles this at first use.
_STRUCTURE = r"""(?ix)
    (?<![\w.\-/]) (?: "(?:\\.|[^"\\])*" | '[^']*' )
    | (?P<open>[(\[]) | (?P<close>[)\]])
    | (?P<comma>,(?![0-9]))
    | (?P<either> \|\|? | (?:(?<=[^\s=<>,|&!])\s+|(?<=[)\]"'])) or(?=[\s(!]) )
"""
_PREFERENCE_WEIGHT = r"-?[0-9]+:"
# Size of the cache of readings. A program repeats its requirements.
_CACHED_TEXTS = 256


def both_readings(typed: str) -> tuple[str, str] | None:
    """Returns the two readings of a comma and a `|` or `or` outside all parentheses; None if there is no such pair.

    In the first, the commas join the outer terms. The second is what the text means.
    """
    may_have_both = "," in typed and ("|" in typed or "or" in typed.lower())
    return _find_readings(typed) if may_have_both else None


def precedence_warnings(requirements: Iterable[object]) -> Iterator[str]:
    """Yields a warning for each text with two readings. Values of other types are skipped."""
    for typed in requirements:
        if isinstance(typed, str) and (readings := both_readings(typed)):
            all_hold, one_holds = readings
            yield f"{typed} means {one_holds}; write that, or {all_hold}"


def log_precedence_warnings(*requirements: object) -> None:
    for typed in requirements:
        if isinstance(typed, str) and both_readings(typed):
            # Unless the program sets up logging, only the bare message is printed, so it says what it is.
            log_warnings_once(f"warning: the requirement {text}" for text in precedence_warnings([typed]))


def requirements_in(task: object, options: object) -> list[object]:
    """Returns the requirement of a task, and the fallbacks and preferences of its options, as they were given."""
    requirements = [_field(task, "requirement")]
    if options is not None:
        requirements += _listed(_field(options, "fallbacks"))
        requirements += (_field(each, "requirement") for each in _listed(_field(options, "prefer")))
    return requirements


def _field(value: Any, name: str) -> Any:
    return value.get(name) if hasattr(value, "get") else getattr(value, name, None)


def _listed(value: Any) -> list[Any]:
    """Returns the items of a list or tuple. An iterator is left unread, since the call still needs it."""
    return [*value] if type(value) in (list, tuple) else []


@functools.lru_cache(_CACHED_TEXTS)
def _find_readings(typed: str) -> tuple[str, str] | None:
    weight = found[0] if (found := re.match(_PREFERENCE_WEIGHT, typed)) else ""
    text = typed.removeprefix(weight)
    commas, alternatives = (
        [span for kind, span in _outer_separators(text) if kind == it] for it in ("comma", "either")
    )
    if not (commas and alternatives):
        return None
    all_hold = ", ".join(_grouped_parts(text, commas, alternatives))
    one_holds = " | ".join(_grouped_parts(text, alternatives, commas))
    return weight + all_hold, weight + one_holds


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
