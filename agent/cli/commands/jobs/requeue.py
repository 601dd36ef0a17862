"""`shoal cancel --requeue`: evicts the running tasks of a job by hand, through the agents of their nodes."""

from __future__ import annotations

import contextlib

from .....capabilities.record.release_features import upgrade_message
from ....errors import NoMatch, NoPermission, Refused, UsageError
from ....jobs.claiming.agent_client import JobClient
from ....jobs.queue.batch import JobId
from ....jobs.queue.client import belongs_to_current_user
from ... import claim_texts
from ...output import Answer, TableRow
from .admin_cancel import find_job_waiters_and_claims


def requeue_job(agent: JobClient, target: JobId, user: str | None) -> Answer:
    """Evicts the running tasks of `target`, and returns the job's output row. `user` is its owner, if given."""
    hello = agent.hello()
    if too_old := upgrade_message(hello["version"], "requeue", "your agent"):
        raise Refused(too_old)
    claims = [row for row in find_job_waiters_and_claims(agent, target) if "fence" in row]
    claims = _claims_of_meant_job(claims, target, user, hello)
    evicted_tasks: set[str] = set()
    for claim in claims:
        with contextlib.suppress(NoMatch):  # The claim has ended since it was listed.
            agent.call("cancel", {"claim_id": claim["claim_id"], "node": claim["node_id"], "requeue": True})
            evicted_tasks.add(claim["job"])
    row = {"id": str(target), "was": "job", "user": claims[0]["user"], "tasks": len(evicted_tasks)}
    return row | {"is_ending": bool(evicted_tasks), "is_evicted": True}


def _claims_of_meant_job(claims: list[TableRow], target: JobId, user: str | None, hello: Answer) -> list[TableRow]:
    """Returns the claims of one job. Jobs of several users, or submitted on several nodes, may have the same number."""
    if user is not None:
        claims = [claim for claim in claims if claim["user"] == user]
    elif own := list(filter(belongs_to_current_user, claims)):
        claims = own
    elif claims and not target.node:
        hint = f"for the job of {claims[0]['user']}, an administrator writes {claim_texts.qualified_job_id(claims[0])}"
        raise NoMatch(f"no task of your job {target} is running", hint=hint)
    if not target.node:
        claims = [claim for claim in claims if claim["holder"] == hello["node_id"]]
    if not claims:
        hint = "shoal jobs lists your jobs; a job of another node is 17@NODE"
        raise NoMatch(f"no task of job {target} is running", hint=hint)

    owners = sorted({claim["user"] for claim in claims})
    if len(owners) > 1:
        raise UsageError(f"{' and '.join(owners)} each have a job {target}", hint=f"add --user {owners[0]}, or another")
    if hello["level"] != "admin" and not belongs_to_current_user(claims[0]):
        raise NoPermission(f"only {owners[0]} or an administrator can requeue job {target}", hint="use sudo")
    return claims
