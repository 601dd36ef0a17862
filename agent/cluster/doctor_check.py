"""The decorator and the types for declaring a check of the diagnostic command `shoal doctor`.

A check that finds nothing reports a success message. If the check had nothing to examine, that message must say so.

A check can also give advice without reporting a failure, by yielding a finding with the level `OK`. The advice is
printed under "what to do". It changes neither the command's exit code nor the overall result in the API response (the
field `well`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from ...capabilities.support.phrases import join_truncated
from .doctor_facts import DoctorFacts

OK, WARNING, PROBLEM = "ok", "warning", "problem"
# Maximum number of node names in one message of `shoal doctor`, so that the message stays readable.
MAX_NAMES_SHOWN = 8

# A check yields one tuple for each finding: the severity level, a description, and advice for the operator.
DiagnosticFindings = Iterator[tuple[str, str, str]]
SuccessMessageFormatter = Callable[[DoctorFacts], str]
_ProblemFinder = Callable[[DoctorFacts], DiagnosticFindings]


def check(
    name: str, ok_text: SuccessMessageFormatter | None
) -> Callable[[_ProblemFinder], tuple[str, SuccessMessageFormatter | None, _ProblemFinder]]:
    """Returns a decorator that turns a generator of findings into a named check of `shoal doctor`.

    If the generator yields nothing, `ok_text` is called to produce the success message. If there is no finding and
    `ok_text` is None, the report omits the check.
    """
    return lambda find_problems: (name, ok_text, find_problems)


def format_truncated_names(names: Sequence[str]) -> str:
    return join_truncated(names[:MAX_NAMES_SHOWN], len(names))
