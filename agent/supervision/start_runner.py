"""Runs one start of a worker to its end, and says how it has failed. Each has a thread, because it may block."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from ..client.claim import NotReserved
from ..errors import AgentClosed, DeadlinePassed, ShoalError
from ..jobs.queue.process.start_lock import CURRENT_START_LOCK, StartLock
from ..jobs.submitting import Job
from .core.values import StartFailure
from .worker_calls import has_claim_ended

if TYPE_CHECKING:
    from ..client.methods.any_client import AnyClient
    from ..client.start_claims import StartClaims

# Seconds for which a job may wait for the node that was chosen for it. Another job may have been faster.
_GRANT_TIMEOUT_SECONDS = 3.0
# Seconds after which gossip has surely shown a worker that was ready.
_GOSSIP_SECONDS = 5.0
# Seconds between two checks whether the supervisor still cares for a job.
_JOB_POLL_SECONDS = 30.0
# Seconds between two checks of the claims that a start has handed over.
_CLAIM_POLL_SECONDS = 1.0
_MAX_REASON_CHARACTERS = 300
_LOG_TAIL_LINES = 15
# vLLM's real error is followed by a long traceback from each parent process. So this many lines are searched for the
# last lines of Python's tracebacks, and this many different ones are shown.
_SEARCHED_LINES, _MAX_EARLIER_ERRORS = 500, 4
_ERROR_LINE = re.compile(r"(?<!\S)[\w.]*(?:Error|Exception)(?:: .*|$)")


def run_start_function(
    start: Callable[[], object], start_lock: StartLock, *, has_node: bool, is_running: Callable[[], bool]
) -> StartFailure | None:
    """Calls `start`, the function that starts a worker, with `CURRENT_START_LOCK` set to `start_lock`.

    Returns a `StartFailure` if the start is known to have failed, and None otherwise. None does not prove success: the
    supervisor must still check that the worker appears in the cluster's list of workers.
    """
    CURRENT_START_LOCK.set(start_lock)
    try:
        started = start()
    except BaseException as error:  # noqa: BLE001 - the user's function; even its sys.exit must not lose the start
        return _failure_from_exception(error)
    if isinstance(started, Job):
        return _watch_job_for_failure(started, start_lock, has_node=has_node, is_running=is_running)
    if start_lock.has_published:
        time.sleep(_GOSSIP_SECONDS)
        return None if start_lock.is_released else StartFailure("its worker exited at once")
    return None


def watch_handed_over_claims(client: AnyClient, claims: StartClaims) -> StartFailure | None:
    """Follows a start that has returned, until its worker appears. Some actors publish nothing while they load."""
    while claims.handed_over and not claims.is_withdrawn:
        time.sleep(_CLAIM_POLL_SECONDS)
        has_ended = (has_claim_ended(client, each["claim_id"], each["node_id"]) for each in claims.handed_over)
        if all(has_ended) and not claims.is_withdrawn:
            node = claims.handed_over[-1]["name"]
            return StartFailure(f"the claim on {node} ended before a worker appeared; see the actor's log there")
    return None


def _watch_job_for_failure(
    job: Job, start_lock: StartLock, *, has_node: bool, is_running: Callable[[], bool]
) -> StartFailure | None:
    waited_for = ""
    while is_running():
        try:
            if not _wait_for_job_end(
                job, _JOB_POLL_SECONDS if start_lock.is_released or not has_node else _GRANT_TIMEOUT_SECONDS
            ):
                if has_node and not start_lock.is_released:
                    waited_for = job.tasks()[0]["reason"]
                    start_lock.release()
                continue
            (task, *_) = job.tasks()
        except ShoalError as error:
            return StartFailure(f"cannot follow job {job}: {error.message}", is_refusal=True)
        if not task["attempt"]:
            return StartFailure(f"job {job} did not begin: {waited_for or task['reason']}", is_refusal=True)
        if task["state"] == "cancelled":
            return StartFailure(f"job {job} was cancelled", is_refusal=True)
        reason = f"job {job} on {task['node']}: {task['reason'] or 'exit code 0'}"
        return StartFailure(reason, job=str(job), node_id=next((log["node_id"] for log in task.get("logs", ())), None))
    return None


def _wait_for_job_end(job: Job, timeout_s: float) -> bool:
    with contextlib.suppress(DeadlinePassed):
        job.wait(timeout_s)
        return True
    return False


def _failure_from_exception(error: BaseException) -> StartFailure:
    """Keeps one line. That of shoal's errors is the first; those of runtimes end with the actor's own exception."""
    if isinstance(error, BaseExceptionGroup):  # of a nursery or a task group; its own text names no cause
        return _failure_from_exception(cast("BaseExceptionGroup[BaseException]", error).exceptions[0])
    if isinstance(error, ShoalError):
        return StartFailure(error.message.partition("\n")[0], is_refusal=isinstance(error, NotReserved | AgentClosed))
    last = (str(error).strip().splitlines() or [""])[-1].strip()
    return StartFailure(type(error).__name__, detail=last[:_MAX_REASON_CHARACTERS])


def job_log_excerpt(job: Job) -> str:
    """Returns the last lines of a job's log, and the errors shortly before them; "" if it is empty or out of reach."""
    try:
        lines = job.log().splitlines()[-_SEARCHED_LINES:]
    except (ShoalError, OSError):
        return ""
    last = lines[-_LOG_TAIL_LINES:]
    errors = dict.fromkeys(found[0] for line in lines if (found := _ERROR_LINE.search(line)))
    earlier = [error for error in errors if error not in "\n".join(last)][-_MAX_EARLIER_ERRORS:]
    excerpt: list[str] = []
    for heading, shown in (f"the log of job {job} ends with:", last), ("earlier errors in that log:", earlier):
        if shown:
            excerpt += [heading, *(f"  {line[:_MAX_REASON_CHARACTERS]}" for line in shown)]
    return "\n".join(excerpt)
