"""Adds the agent's reason for a cancelled claim to a job's result."""

from __future__ import annotations

from ...errors import TryAgain
from ...protocol.evictions import LOSE, REQUEUE, Cancellation
from .keeper_messages import LOST, CopyEnded, exit_report_for_error


def with_cancel_reason(end: CopyEnded, stop: Cancellation) -> CopyEnded:
    """Returns the result of a cancelled job, given why the agent has cancelled its claim.

    An evicted job ends as lost, as at a shutdown, whatever its exit code. Its field `eviction` tells the queue whether
    the task waits again at no cost.
    """
    reason = stop.reason.removeprefix("was ")
    if stop.eviction not in (REQUEUE, LOSE):
        return end.replace(reason=reason)
    lost = exit_report_for_error(TryAgain(reason))
    has_started = end.wall_ms is not None
    return end.replace(cause=LOST, code=lost.code, problem=lost.problem, skip=not has_started, eviction=stop.eviction)
