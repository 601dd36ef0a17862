"""Finds the node and the claim of a running task, and runs a command there for `shoal exec --job`."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from ....capabilities.record.release_features import upgrade_message
from ...errors import Refused
from ..claiming.agent_client import JobClient
from ..model.spec import ClaimRow, CopyLaunch, JobSpec
from ..system.events import EventQueue
from .job_run import JobCopy, JobRun, copy_factory
from .local_copy import STANDARD_STREAMS

# Seconds without a message after which either end gives up the ssh connection.
_SILENCE_SECONDS = 60


def enter_task(agent: JobClient, task: Mapping[str, Any], arguments: Sequence[bytes]) -> JobRun:
    """Runs a command in the first copy of a running task, which its queue has reported, and returns the run."""
    spec = JobSpec(arguments=arguments, directory=b"/", variables=dict(os.environb), request={})
    make_copy = copy_factory(STANDARD_STREAMS)

    def make_entering_copy(spec: JobSpec, launch: CopyLaunch, claim: ClaimRow, inbox: EventQueue, rank: int) -> JobCopy:
        return make_copy(spec, launch.replace(entry_id=os.urandom(4).hex()), claim, inbox, rank)

    run = JobRun(spec, [_find_claim_of_first_copy(agent, task)], "", make_entering_copy)
    run.run(warn=lambda _: None, on_started=lambda: None)
    return run


def _find_claim_of_first_copy(agent: JobClient, task: Mapping[str, Any]) -> ClaimRow:
    """Returns the claim as `JobRun` expects it from a grant to this node."""
    if not task.get("claims"):
        raise Refused(f"job {task['id']} was started by shoal 0.19.0, so it cannot be entered")
    claim_id, node_id = task["claims"][0]["claim_id"], task["claims"][0]["node_id"]
    answer = agent.call("claims", {"node": node_id, "claim_id": claim_id})
    if message := upgrade_message(answer["launch"]["version"], "enter", f"the agent of {answer['name']}"):
        raise Refused(message)
    if not answer["claims"]:
        raise Refused(f"job {task['id']} is ending on {answer['name']}")
    own_terms = {"launch": answer["launch"], "holder": agent.hello()["node_id"], "ttl_s": _SILENCE_SECONDS}
    return answer["claims"][0] | own_terms
