"""Warnings for valid requests that put a node filter or other arguments in a place where they have no effect.

These requests are not refused, because earlier releases accepted them and programs may still send them.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

from ..log import Log
from ..protocol.labels_argument import LABELS_SELECT_NO_NODES, labels_warnings
from .arguments import Signature

log: Log = Log("shoal.api")

# The names that other protocols use for the field `args`. Other unknown fields get no warning, because a later release
# may define them.
_GUESSES_FOR_ARGS = ("params", "arguments", "kwargs")
_FRAME_FIELDS = ("id", "call", "args", "deadline_ms", "compact")


def review_labels(labels: object) -> tuple[str, ...]:
    """Returns a warning if `labels`, which should list label keys, contains a condition such as `rack=b`.

    The first such mistake is also written to the agent's log.
    """
    warnings = labels_warnings(labels)
    if warnings:
        _log_once()
    return warnings


@functools.cache
def _log_once() -> None:
    log.warning("api.labels_misread", hint=LABELS_SELECT_NO_NODES)


def misplaced_arguments(message: Mapping[str, Any], call: Signature) -> str:
    """Returns a warning if a socket request without `args` seems to have arguments elsewhere; otherwise ""."""
    declared = (argument.name for argument in call.arguments if argument.name not in _FRAME_FIELDS)
    misplaced = [name for name in _GUESSES_FOR_ARGS if message.get(name)]
    misplaced += (name for name in declared if name in message)
    if not misplaced:
        return ""
    return f"the agent ignores {' and '.join(misplaced)} at the top of a request; put the arguments into the map args"
