"""The declaration of one check of `shoal doctor`, for `doctor` and `doctor_machine`.

A check that had nothing to examine must say so in its `OK` text. A remark is an `OK` finding with a next step: it is
printed under "what to do", and changes neither `well` nor the exit code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from ...capabilities.support.phrases import join_truncated
from .doctor_facts import DoctorFacts

OK, WARNING, PROBLEM = "ok", "warning", "problem"
# Limit of nodes named in one finding, so that the line stays readable.
MAX_NAMES_SHOWN = 8

# The level, the problem and the next step of each finding.
Problems = Iterator[tuple[str, str, str]]
OkText = Callable[[DoctorFacts], str]
_ProblemFinder = Callable[[DoctorFacts], Problems]


def check(name: str, ok_text: OkText | None) -> Callable[[_ProblemFinder], tuple[str, OkText | None, _ProblemFinder]]:
    """Returns a decorator that turns a generator of (level, what, todo) into an entry of the list of checks.

    `ok_text`: returns the text of the `OK` finding, which is used if the generator yields nothing. If `ok_text`
    is None, a check that yields nothing is left out of the report.
    """
    return lambda find: (name, ok_text, find)


def format_names(names: Sequence[str]) -> str:
    return join_truncated(names[:MAX_NAMES_SHOWN], len(names))
