"""`shoal cancel --requeue`: evicts the running tasks of a job by hand, through the agents of their nodes."""

from __future__ import annotations

import contextlib

from .....capabilities.record.release_features import upgrade_message
from ....errors import NoMatch, NoPermission, Refused, ShoalError, TryAgain, UsageError
from ....jobs.claiming.agent_client import JobClient
from ....jobs.model.keeper_messages import CANCELLED, FAILED, LOST, TIMEOUT
from ....jobs.queue.batch import JobId, parse_job_id
from ....jobs.queue.client import QueueFinder, belongs_to_current_user
from ....jobs.queue.client_messages import AwaitJob
from ... import claim_texts, output
from ...output import Answer, TableRow
from .admin_cancel import find_job_waiters_and_claims
from .all_users import claim_id_without_rank
from .listing import format_task_state_counts

_LIST_HINT = "shoal jobs --everyone lists the running jobs"


def requeue_job(agent: JobClient, queues: QueueFinder, typed_id: str, user: str | None) -> Answer:
    """Evicts the running tasks of a job, and returns its output row. `user` is its owner, if given.

    `typed_id` may also be the id of a claim, which is all that a job of `shoal exec` has.
    """
    hello = agent.hello()
    if too_old := upgrade_message(hello["version"], "requeue", "your agent"):
        raise Refused(too_old)
    try:
        target = parse_job_id(typed_id)
    except UsageError:
        target = None
    if target is None:
        claims = _claims_with_id(agent, typed_id, user)
    else:
        claims = _claims_of_meant_job(agent, queues, target, user, hello)
    _check_owner(claims, typed_id, hello)

    evicted_tasks: set[str | None] = set()
    for claim in claims:
        with contextlib.suppress(NoMatch):  # The claim has ended since it was listed.
            agent.call("cancel", {"claim_id": claim["claim_id"], "node": claim["node_id"], "requeue": True})
            evicted_tasks.add(claim["job"])
    if evicted_tasks:
        _warn_if_job_will_not_wait_again(queues, claims[0], target, typed_id)
    row = {"id": str(target or typed_id), "was": "job", "user": claims[0]["user"], "tasks": len(evicted_tasks)}
    return row | {"is_ending": bool(evicted_tasks), "is_evicted": True}


def _of_meant_user(claims: list[TableRow], user: str | None) -> list[TableRow]:
    """Returns the claims of `user`. Without one, it returns the caller's own, or all if the caller has none."""
    if user is not None:
        return [claim for claim in claims if claim["user"] == user]
    return list(filter(belongs_to_current_user, claims)) or claims


def _claims_with_id(agent: JobClient, claim_id: str, user: str | None) -> list[TableRow]:
    listed = agent.call("claims", {"all": True})["claims"]
    matching = [claim for claim in listed if claim_id in (claim["claim_id"], claim_id_without_rank(claim))]
    if claims := _of_meant_user(matching, user):
        return claims
    raise NoMatch(f"no running job{f' of {user}' if user else ''} has the id {claim_id!r}", hint=_LIST_HINT)


def _claims_of_meant_job(
    agent: JobClient, queues: QueueFinder, target: JobId, user: str | None, hello: Answer
) -> list[TableRow]:
    """Returns the claims of one job. Jobs of several users, or submitted on several nodes, may have the same number."""
    claims = _of_meant_user([row for row in find_job_waiters_and_claims(agent, target) if "fence" in row], user)
    # Another user's job must be named by its node or by its user.
    is_named = user is not None or bool(target.node)
    if claims and (is_named or belongs_to_current_user(claims[0])):
        # The id of a job that this node has taken over names its first node.
        of_this_node = [claim for claim in claims if claim["holder"] == hello["node_id"] and "@" not in claim["job"]]
        if of_this_node and not target.node:
            return of_this_node
        full_ids = sorted({_full_id(target, claim) for claim in claims})
        if is_named and len(full_ids) == 1:
            return claims
        if is_named:
            raise UsageError(f"{user} has several jobs {target}", hint=f"write {' or '.join(full_ids)}")
    if user is not None:
        raise NoMatch(f"no task of job {target} of {user} is running", hint=_LIST_HINT)
    raise _explain_that_own_job_is_not_running(queues, target, claims, is_admin=hello["level"] == "admin")


def _explain_that_own_job_is_not_running(
    queues: QueueFinder, target: JobId, namesakes: list[TableRow], *, is_admin: bool
) -> NoMatch:
    """Returns the error for a job without running tasks. `namesakes` are the claims of other jobs with its number."""
    summary = None
    with contextlib.suppress(ShoalError):
        if (queue := queues.queue_of_job(target)).exists:
            summary = queue.call(AwaitJob(target=target))
    hints: list[str] = []
    if summary and summary["counts"].keys() & {FAILED, TIMEOUT, CANCELLED, LOST}:
        hints.append(f"to run it again: shoal retry {target}")
    if namesakes and belongs_to_current_user(namesakes[0]):
        # In a shared home, a bare number also finds the queue of another node.
        summary = None if summary and "running" in summary["counts"] else summary
        hints.append(f"for your job of another node, write {_full_id(target, namesakes[0])}")
    elif namesakes and (is_admin or not summary):
        hints.append(f"for the job of {namesakes[0]['user']}, an administrator writes {_full_id(target, namesakes[0])}")
    if summary:
        message = f"no task of your job {target} is running ({format_task_state_counts(summary)})"
        return NoMatch(message, hint="; ".join(hints) or None)
    where = "" if target.node else " of this node"
    return NoMatch(f"you have no running job {target}{where}", hint="; ".join(hints) or _LIST_HINT)


def _full_id(target: JobId, claim: TableRow) -> str:
    """Returns `target` with the node on which the claim's job was submitted."""
    return str(target.replace(node=parse_job_id(claim_texts.qualified_job_id(claim)).node))


def _check_owner(claims: list[TableRow], typed_id: str, hello: Answer) -> None:
    """Raises an error unless the claims have one user, whose jobs the caller may evict."""
    owners = sorted({claim["user"] for claim in claims})
    if len(owners) > 1:
        hint = f"add --user {owners[0]}, or another"
        raise UsageError(f"{' and '.join(owners)} each have a job {typed_id}", hint=hint)
    if hello["level"] != "admin" and not belongs_to_current_user(claims[0]):
        raise NoPermission(f"only {owners[0]} or an administrator can requeue job {typed_id}", hint="use sudo")


def _warn_if_job_will_not_wait_again(queues: QueueFinder, claim: TableRow, target: JobId | None, typed_id: str) -> None:
    """Warns of a job of `shoal exec`, and of `--no-requeue`. Only a job's queue knows that, and tells only its user."""
    if not claim["job"]:
        output.warn(f"{typed_id} is in no queue, so it does not wait again: shoal exec exits with {TryAgain.exit_code}")
    elif belongs_to_current_user(claim):
        with contextlib.suppress(ShoalError):
            task_id = parse_job_id(claim_texts.qualified_job_id(claim))
            if any(task.get("no_requeue") for task in queues.queue_of_job(task_id).list_tasks(task_id)):
                job_id = target or task_id
                output.warn(
                    f"{job_id} has #SBATCH --no-requeue, so it is lost unless a retry is left;"
                    f" to run it again: shoal retry {job_id}"
                )
