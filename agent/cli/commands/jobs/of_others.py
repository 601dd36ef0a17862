"""Lets an administrator cancel another user's job, or all work of that user, with `shoal cancel`.

The job is named by the id that `shoal gpus` shows. The other user's job queue cannot be reached. So the job is stopped
through the agents, by cancelling its claims and its waiters, which are its requests in the wait queue.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from ....errors import NoMatch, NoPermission, Partial, Refused, ShoalError, UnknownCall, UsageError
from ....jobs.claiming.agent_client import JobClient
from ....jobs.queue.batch import JobId, parse_job_id
from ....jobs.queue.client import belongs_to_current_user
from ... import claim_texts, output
from ...output import Answer, TableRow
from .elsewhere import listed

# After cancelling a task of an array job, wait this long for the owner's job queue to start another task.
_QUIET_SECONDS = 2.0
# Interval between checks for further tasks of an array job that is being cancelled.
_PAUSE_SECONDS = 0.25
# Timeout for cancelling an array job. The owner's job queue could start new tasks as fast as they are cancelled.
_LONGEST_SECONDS = 30.0


def _shown_as(agent: JobClient, target: JobId) -> list[TableRow]:
    """Returns the waiting requests, followed by the claims, that have the job id `target`, for all users.

    The id of an array job also matches its tasks. An id without `@NODE` matches that job number on every node.
    """
    answer, rows = agent.call("claims", {"all": True}), list[TableRow]()
    for row in (*answer.get("waiters", ()), *answer["claims"]):
        # Skip a row whose `job` field is not a job id. Any program may put arbitrary text in that field.
        with contextlib.suppress(UsageError):
            shown = parse_job_id(claim_texts.job(row))
            shown = shown if target.node else shown.replace(node="")
            if target in (shown, shown.replace(task=None)):
                rows.append(row)
    return rows


def is_only_of_others(agent: JobClient, target: JobId) -> bool:
    """Returns True if the caller is an administrator, and only other users have an active job with this id.

    A job is active if it has a claim or a waiting request.
    """
    with contextlib.suppress(ShoalError):
        rows = _shown_as(agent, target) if agent.hello()["level"] == "admin" else []
        return bool(rows) and not any(map(belongs_to_current_user, rows))
    return False


def owner_hint(agent: JobClient, target: JobId) -> str | None:
    """Returns a hint that names the owner of the job `target`, and the command that cancels the job.

    Returns None unless the job has claims or waiting requests, and all of them belong to other users.
    """
    try:
        rows, is_admin = _shown_as(agent, target), agent.hello()["level"] == "admin"
    except ShoalError:
        return None
    if not rows or any(map(belongs_to_current_user, rows)):
        return None
    user, shown = rows[0]["user"], target.replace(node=parse_job_id(claim_texts.job(rows[0])).node)
    how = "to cancel it: shoal" if is_admin else f"only {user} or an administrator can cancel it: sudo shoal"
    return f"{user} has a job {shown}; {how} cancel {shown}"


def cancel_shown(agent: JobClient, target: JobId, user: str | None) -> Answer:
    """Cancels the job of `user`, or of the only user who has this id. Returns its row for `cancel`."""
    rows = [row for row in _shown_as(agent, target) if user in (None, row["user"])]
    if not (users := sorted({row["user"] for row in rows})):
        raise NoMatch(f"{user} has no job {target} that runs or waits in line", hint="shoal claims --all lists the ids")
    if len(users) > 1:
        raise UsageError(f"{' and '.join(users)} each have a job {target}", hint=f"add --user {users[0]}, or another")
    if target.task is not None and any(row.get("count", 1) > 1 for row in rows):
        whole = target.replace(task=None)
        raise UsageError(f"{target} waits for its whole array", hint=f"to cancel all its tasks, write {whole}")
    tasks: dict[str, int] = {}
    seen, is_ending = set[str](), False
    give_up, quiet_at = time.monotonic() + _LONGEST_SECONDS, 0.0
    while True:
        for row in (row for row in rows if row["user"] == users[0] and row["claim_id"] not in seen):
            seen.add(row["claim_id"])
            with contextlib.suppress(NoMatch):  # it has ended meanwhile
                is_ending |= bool(agent.call("cancel", {"claim_id": row["claim_id"]})["limit_s"])
                tasks[row["job"]] = row.get("count", 1)
            if target.task is None and "_" in row["job"].partition("@")[0]:
                quiet_at = time.monotonic() + _QUIET_SECONDS
        if time.monotonic() >= min(quiet_at, give_up):
            return {
                "id": str(target),
                "was": "job",
                "user": users[0],
                "tasks": sum(tasks.values()),
                "is_ending": is_ending,
            }
        time.sleep(_PAUSE_SECONDS)
        rows = _shown_as(agent, target)


def cancel_all_of(agent: JobClient, user: str) -> tuple[list[Answer], int]:
    """Cancels a user's waiters and claims, once. Returns their rows for `cancel`, and the exit code.

    The waiters go first, so that none of them gets what the claims free.
    """
    if agent.hello()["level"] != "admin" and not belongs_to_current_user({"user": user}):
        raise NoPermission(f"only an administrator can cancel the work of {user}", hint="use sudo")
    answer, rows, code = agent.call("claims", {"all": True}), list[Answer](), 0
    # A waiter is ended by the agent of its caller, and a claim by the node that has granted it.
    found = [(row.get("holder") or row["holder_name"], row) for row in answer.get("waiters", ())]
    found += [(row["node_id"], row) for row in answer["claims"]]
    others = [(node, f"{row['claim_id']}.") for node, row in found if row["user"] != user]
    for node, row in ((node, row) for node, row in found if row["user"] == user):
        claim_id = row["claim_id"]
        try:
            if any(at == node and other.startswith(f"{claim_id}.") for at, other in others):
                raise Refused(f"{claim_id} is left alone, because another user has this id there too")
            ended = agent.call("cancel", {"claim_id": claim_id, "node": node})
        except NoMatch:  # it has ended meanwhile, as with another copy of its group
            continue
        except ShoalError as error:
            output.report(error)
            code = Partial.exit_code
        else:
            shown = {"id": claim_texts.job(row) or claim_id, "was": ended["was"], "user": user}
            rows.append({**shown, "tasks": row.get("count", 1), "is_ending": bool(ended["limit_s"])})
    if silent := [row["name"] for row in answer.get("unanswered", ())]:
        code = output.report(Partial(f"{listed(silent)} did not answer, and may have more work of {user}"))
    if not rows and not code:
        output.warn(f"{user} has no claims or waiters")
    output.warn(*_what_goes_on(agent, user, [row for _, row in found if row["user"] == user]))
    return rows, code


def _what_goes_on(agent: JobClient, user: str, rows: list[TableRow]) -> Iterator[str]:
    """Yields warnings about the user's supervisors and job queues, which may start new work after a cancel.

    These processes run under the user's own account, so no agent can stop them.
    """
    with contextlib.suppress(UnknownCall):  # Agents before shoal 0.4.0 cannot list workers.
        for each in agent.workers().supervisors:
            if each.user == user:
                yield f"{user}'s supervisor of {each.name} on {each.node} starts its workers again; end it there"
    if nodes := sorted({row["holder_name"] for row in rows if row.get("job")}):
        yield f"{user}'s queue on {listed(nodes)} may start jobs that were not in line yet; end it there"
