"""Extends the time limit of a submitted job.

A running task gets the extra time from its node's agent. A waiting task gets it from the job's definition in the queue.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ...client.claim import NotReserved
from ...errors import BadArgument, NoMatch, Refused, ShoalError, TryAgain
from ...protocol.claim_ids import generate_claim_id
from ..claiming.agent_client import IGNORE_PEAK_MEMORY, JobClient, build_reserve_call_arguments
from ..model.spec import JobSpec
from .batch import UNKNOWN, JobId
from .client_messages import AwaitJob, SetTimeLimit

if TYPE_CHECKING:
    from .client import QueueClient

_MAX_EXTENSION_SECONDS = 1 << 30


def extend_job(agent: JobClient, queue: QueueClient, target: JobId, by_s: float) -> dict[str, Any]:
    """Adds `by_s` seconds to the time limit of each unfinished task of `target`.

    All tasks are checked first, and if one cannot be extended, none is. The result has the numbers of `running` and
    `waiting` tasks, their shortest limit as `time_s`, and the least time that a running task has left as `left_s`.

    Raises:
        NoMatch: the user has no such job.
        Refused: the job cannot be extended; the message says why.
        TryAgain: the node of a task does not answer.
    """
    if type(by_s) not in (int, float) or not 0 < by_s < _MAX_EXTENSION_SECONDS:
        raise BadArgument(f"argument time: expected a time above 0, such as 2h, got {by_s!r}", path="time")
    job = queue.call(SetTimeLimit(target=target))  # without `time_s`, this request only reads the job
    spec = JobSpec.from_map(job["spec"])
    if not job["claims"] and not job["waiting"]:
        raise Refused(f"job {target} has already ended", hint=f"shoal retry {target} runs it again")
    if spec.terms.time_s is None:
        raise Refused(
            f"job {target} has no time limit", hint="to give it one, cancel it and submit it again with --time"
        )
    new_limit_s = spec.terms.time_s + by_s

    # Check that both the waiting and the running tasks can be extended, before changing anything.
    if job["waiting"]:
        if target.task is not None:
            array = target.replace(task=None)
            raise Refused(f"task {target} still waits, and has the limit of its array", hint=f"extend {array}")
        _check_job_schedulable_with_new_time_limit(agent, spec.replace(terms=spec.terms.replace(time_s=new_limit_s)))
    claims = job["claims"]
    extendable = _extend_claim_time_limits(agent, claims, by_s, is_dry_run=True)
    if len(extendable) < len(claims):
        _raise_if_any_task_state_unknown(queue, target)

    waiting_count = 0
    if target.task is None:
        # Store the new limit for the waiting tasks. The answer lists the claims again, including any task that has just
        # started with the old limit.
        job = queue.call(SetTimeLimit(target=target, time_s=new_limit_s))
        claims = job["claims"]
        waiting_count = job["waiting"]
    try:
        extended = _extend_claim_time_limits(agent, claims, by_s, is_dry_run=False)
    except ShoalError:
        # A node can refuse despite the check, as when its disk is full. Restore the job's limit, or else a second
        # attempt would add the time twice.
        if target.task is None:
            queue.call(SetTimeLimit(target=target, time_s=spec.terms.time_s))
        raise
    return {
        "running": len(extended),
        "waiting": waiting_count,
        "time_s": min((claim["time_s"] for claim in extended), default=new_limit_s),
        "left_s": min((claim["left_s"] for claim in extended), default=None),
    }


def _check_job_schedulable_with_new_time_limit(agent: JobClient, extended_spec: JobSpec) -> None:
    """Raises Refused if no node could ever start the job with its longer time limit."""
    request = build_reserve_call_arguments(extended_spec, generate_claim_id(), [], is_submitted=True)
    try:
        # Any time in `waited_s` marks the job as accepted, so the agent skips the checks for a new request.
        agent.dry_run_request(request | IGNORE_PEAK_MEMORY | {"waited_s": 1.0})
    except NotReserved as refusal:
        if refusal.verdict == "infeasible":
            raise Refused(f"with that limit the job could not start: {refusal.answer['reason']}") from None


def _raise_if_any_task_state_unknown(queue: QueueClient, target: JobId) -> None:
    """Raises TryAgain if a task of `target` is in the state `unknown`.

    A claim that the agent cannot find has usually ended, but it may also be on a node that the agent does not know.
    """
    summary = queue.call(AwaitJob(target=target))
    if UNKNOWN in summary["counts"]:
        task = summary["shown"]
        raise TryAgain(f"{task['id']} cannot be extended now: {task['reason']}", hint="nothing was extended")


def _extend_claim_time_limits(
    agent: JobClient, claims: dict[str, str], by_s: float, *, is_dry_run: bool
) -> list[dict[str, Any]]:
    """Calls the agent's `extend` for each claim, and returns the answers. `claims` maps task ids to claim ids.

    Claims that are not found are skipped. Any other error is raised after the earlier extensions have been undone, with
    a hint on the tasks that keep the time.
    """
    answers: dict[str, dict[str, Any]] = {}
    for task, claim_id in claims.items():
        try:
            answers[task] = agent.call("extend", {"claim_id": claim_id, "by_s": by_s, "check": is_dry_run})
        except NoMatch:  # the task has just ended
            continue
        except ShoalError as error:
            extended = [] if is_dry_run else list(answers)
            if kept := [other for other in extended if not _undo_extension(agent, claims[other], by_s)]:
                error.hint = f"only these tasks have got the time: {', '.join(kept)}"
            elif len(claims) > 1:
                other_task = next(other for other in claims if other != task)
                error.hint = "nothing was extended; you can extend single tasks, such as " + other_task
            raise
    return list(answers.values())


def _undo_extension(agent: JobClient, claim_id: str, by_s: float) -> bool:
    """Takes `by_s` seconds back from a claim. Returns False if it keeps them, as on a silent node."""
    try:
        agent.call("extend", {"claim_id": claim_id, "by_s": by_s, "undo": True})
    except ShoalError as error:
        return isinstance(error, NoMatch)  # the task has ended
    return True
