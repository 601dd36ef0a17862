"""Adds the agent's reason for a cancelled claim to a job's result."""

from __future__ import annotations

from ...errors import TryAgain
from ...protocol.evictions import EVICTED_FROM_NODE
from .keeper_messages import LOST, CopyEnded, exit_report_for_error


def with_cancel_reason(end: CopyEnded, stop_reason: str) -> CopyEnded:
    """Returns the result of a cancelled job, given the agent's `stop_reason`, such as "was cancelled by ann@desk".

    A job that was evicted from its node is lost, as at a shutdown, so that it can be retried elsewhere.
    """
    reason = stop_reason.removeprefix("was ")
    if not stop_reason.startswith(EVICTED_FROM_NODE):
        return end.replace(reason=reason)
    lost = exit_report_for_error(TryAgain(reason))
    has_started = end.wall_ms is not None
    return end.replace(cause=LOST, code=lost.code, problem=lost.problem, skip=not has_started)
