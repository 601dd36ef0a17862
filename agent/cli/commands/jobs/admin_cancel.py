"""Lets an administrator cancel another user's job, or all work of that user, with `shoal cancel`.

The job is named by the id that `shoal gpus` shows. The other user's job queue cannot be reached. So the job is stopped
through the agents, by cancelling its claims and its waiters, which are its requests in the wait queue.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from ....errors import NoMatch, NoPermission, Partial, Refused, ShoalError, UsageError
from ....jobs.claiming.agent_client import JobClient
from ....jobs.queue.batch import JobId, parse_job_id
from ....jobs.queue.client import belongs_to_current_user
from ... import claim_texts, output
from ...output import Answer, TableRow
from .remote_queues import format_truncated_list

# After cancelling a task of an array job, wait this long for the owner's job queue to start another task.
_NEXT_TASK_WAIT_SECONDS = 2.0
# Interval between checks for further tasks of an array job that is being cancelled.
_POLL_INTERVAL_SECONDS = 0.25
# Timeout for cancelling an array job. The owner's job queue could start new tasks as fast as they are cancelled.
_CANCEL_TIMEOUT_SECONDS = 30.0


def find_job_waiters_and_claims(agent: JobClient, target: JobId) -> list[TableRow]:
    """Returns the waiting requests, followed by the claims, that have the job id `target`, for all users.

    The id of an array job also matches its tasks. An id without `@NODE` matches that job number on every node.
    """
    response = agent.call("claims", {"all": True})
    rows: list[TableRow] = []
    for row in (*response.get("waiters", ()), *response["claims"]):
        # Skip a row whose `job` field is not a job id. Any program may put arbitrary text in that field.
        with contextlib.suppress(UsageError):
            job_id = parse_job_id(claim_texts.qualified_job_id(row))
            job_id = job_id if target.node else job_id.replace(node="")
            if target in (job_id, job_id.replace(task=None)):
                rows.append(row)
    return rows


def is_admin_naming_other_users_job(agent: JobClient, target: JobId) -> bool:
    """Returns True if the caller is an administrator, and only other users have an active job with this id.

    A job is active if it has a claim or a waiting request.
    """
    with contextlib.suppress(ShoalError):
        rows = find_job_waiters_and_claims(agent, target) if agent.hello()["level"] == "admin" else []
        return bool(rows) and not any(map(belongs_to_current_user, rows))
    return False


def other_users_job_hint(agent: JobClient, target: JobId) -> str | None:
    """Returns a hint that names the owner of the job `target`, and the command that cancels the job.

    Returns None unless the job has claims or waiting requests, and all of them belong to other users.
    """
    try:
        rows = find_job_waiters_and_claims(agent, target)
        is_admin = agent.hello()["level"] == "admin"
    except ShoalError:
        return None
    if not rows or any(map(belongs_to_current_user, rows)):
        return None
    user = rows[0]["user"]
    full_id = target.replace(node=parse_job_id(claim_texts.qualified_job_id(rows[0])).node)
    cancel_advice = "to cancel it: shoal" if is_admin else f"only {user} or an administrator can cancel it: sudo shoal"
    return f"{user} has a job {full_id}; {cancel_advice} cancel {full_id}"


def cancel_job_of_other_user(agent: JobClient, target: JobId, user: str | None) -> Answer:
    """Cancels another user's job through its claims and waiting requests, and returns its output row.

    If `user` is None, exactly one user must have a job with this id.
    """
    rows = [row for row in find_job_waiters_and_claims(agent, target) if user in (None, row["user"])]
    owners = sorted({row["user"] for row in rows})
    if not owners:
        raise NoMatch(f"{user} has no job {target} that runs or waits in line", hint="shoal claims --all lists the ids")
    if len(owners) > 1:
        raise UsageError(f"{' and '.join(owners)} each have a job {target}", hint=f"add --user {owners[0]}, or another")
    # A single task cannot be cancelled if its waiting request also stands for other tasks of the array.
    if target.task is not None and any(row.get("count", 1) > 1 for row in rows):
        array_id = target.replace(task=None)
        raise UsageError(f"{target} waits for its whole array", hint=f"to cancel all its tasks, write {array_id}")
    return _cancel_tasks_until_none_appear(agent, target, owners[0], rows)


def _cancel_tasks_until_none_appear(agent: JobClient, target: JobId, owner: str, rows: list[TableRow]) -> Answer:
    """Cancels the claims and waiting requests in `rows` that belong to `owner`, and returns the job's output row.

    The owner's job queue may start further tasks of an array job. So for a whole array, this function keeps polling and
    cancelling until no new task has appeared for a while, or until a timeout.
    """
    task_counts: dict[str, int] = {}
    seen_claim_ids: set[str] = set()
    is_still_stopping = False
    deadline = time.monotonic() + _CANCEL_TIMEOUT_SECONDS
    poll_until = 0.0
    while True:
        for row in rows:
            if row["user"] != owner or row["claim_id"] in seen_claim_ids:
                continue
            seen_claim_ids.add(row["claim_id"])
            with contextlib.suppress(NoMatch):  # The claim has ended since it was listed.
                response = agent.call("cancel", {"claim_id": row["claim_id"]})
                is_still_stopping |= bool(response["limit_s"])
                task_counts[row["job"]] = row.get("count", 1)
            # Keep polling if the row is a task of an array job, whose id has the form `17_3@NODE`.
            if target.task is None and "_" in row["job"].partition("@")[0]:
                poll_until = time.monotonic() + _NEXT_TASK_WAIT_SECONDS
        if time.monotonic() >= min(poll_until, deadline):
            return {
                "id": str(target),
                "was": "job",
                "user": owner,
                "tasks": sum(task_counts.values()),
                "is_ending": is_still_stopping,
            }
        time.sleep(_POLL_INTERVAL_SECONDS)
        rows = find_job_waiters_and_claims(agent, target)


def cancel_all_work_of_user(agent: JobClient, user: str) -> tuple[list[Answer], int]:
    """Cancels all current waiting requests and claims of a user. Returns their output rows and the exit code.

    The waiting requests are cancelled first, so that they are not granted the resources that the claims release.
    """
    if agent.hello()["level"] != "admin" and not belongs_to_current_user({"user": user}):
        raise NoPermission(f"only an administrator can cancel the work of {user}", hint="use sudo")
    listing = agent.call("claims", {"all": True})

    # Pair each row with the node that can cancel it. For a waiting request, that is the node that sent the request. For
    # a claim, it is the node that granted the claim.
    all_work = [(row.get("holder") or row["holder_name"], row) for row in listing.get("waiters", ())]
    all_work += [(row["node_id"], row) for row in listing["claims"]]
    user_work = [(node, row) for node, row in all_work if row["user"] == user]
    other_users_ids = [(node, f"{row['claim_id']}.") for node, row in all_work if row["user"] != user]

    cancelled: list[Answer] = []
    exit_code = 0
    for node, row in user_work:
        claim_id = row["claim_id"]
        try:
            # Skip a claim id that would also cancel another user's claim on the same node: a claim with the same id, or
            # with that id plus a suffix such as `.0`.
            prefix = f"{claim_id}."
            if any(other_node == node and other_id.startswith(prefix) for other_node, other_id in other_users_ids):
                raise Refused(f"{claim_id} is left alone, because another user has this id there too")
            response = agent.call("cancel", {"claim_id": claim_id, "node": node})
        except NoMatch:
            # The claim has already ended, for example together with another claim of its gang-scheduled job.
            continue
        except ShoalError as error:
            output.print_error(error)
            exit_code = Partial.exit_code
        else:
            identity = {"id": claim_texts.qualified_job_id(row) or claim_id, "was": response["was"], "user": user}
            cancelled.append({**identity, "tasks": row.get("count", 1), "is_ending": bool(response["limit_s"])})

    if silent_nodes := [row["name"] for row in listing.get("unanswered", ())]:
        exit_code = output.print_error(
            Partial(f"{format_truncated_list(silent_nodes)} did not answer, and may have more work of {user}")
        )
    if not cancelled and not exit_code:
        output.warn(f"{user} has no claims or waiters")
    output.warn(*_warnings_that_work_may_restart(agent, user, [row for _, row in user_work]))
    return cancelled, exit_code


def _warnings_that_work_may_restart(agent: JobClient, user: str, claims_and_waiters: list[TableRow]) -> Iterator[str]:
    """Yields warnings about the user's supervisors and job queues, which may start new work after a cancel.

    These processes run under the user's own account, so no agent can stop them.
    """
    for supervisor in agent.workers().supervisors:
        if supervisor.user == user:
            name, node = supervisor.name, supervisor.node
            yield f"{user}'s supervisor of {name} on {node} starts its workers again; end it there"
    if nodes := sorted({row["holder_name"] for row in claims_and_waiters if row.get("job")}):
        yield f"{user}'s queue on {format_truncated_list(nodes)} may start jobs that were not in line yet; end it there"
