"""`NamedJobs`: finds the jobs that `logs` means by a name.

A worker's claim names its job. After its end only the queue that submitted it knows it, on the supervisor's node.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence

from .....capabilities.values.errors import closest_match
from ....client.services import ask_services
from ....errors import BadArgument, Refused, ShoalError, UnknownCall, Unreachable, UsageError
from ....jobs.claiming.agent_client import JobClient
from ....jobs.model.keeper_messages import CANCELLED
from ....jobs.queue.batch import JobId, parse_job_id
from ....jobs.queue.client import QueueClient, QueueFinder, RemoteQueue, belongs_to_current_user
from ....jobs.queue.client_messages import ListJobs
from ....protocol.service_status import ServiceStatus
from ... import claim_texts, output
from ...output import TableRow
from ...service_texts import last_failure
from .elsewhere import from_each, home_queues, listed

# Limit of the finished jobs that are searched in each queue, newest first.
_SEARCHED_JOBS = 1000


class NamedJobs:
    """The user's jobs that are workers of a name, or are called so."""

    def __init__(self, agent: JobClient, queues: QueueFinder, name: str) -> None:
        self._agent, self._queues, self._name = agent, queues, name
        self._known_claims: set[str | None] = {None}

    def find(self) -> list[JobId]:
        """Returns those that run, or else the last that failed. Raises ShoalError if there is none."""
        if found := self.new_workers():
            self._warn_if_down()
            return found
        jobs = self._in_queues()
        if running := [target for target, job in jobs if "running" in job["counts"]]:
            return running
        if ended := [(target, job["shown"]) for target, job in jobs if _failed_at(job["shown"])]:
            target, task = max(ended, key=lambda each: _failed_at(each[1]))
            output.warn(f"no job of {self._name} runs; this is job {target} ({task['state']})")
            return [target]
        if waiting := [target for target, job in jobs if not job["is_over"]]:
            return waiting
        raise self._why_none()

    def new_workers(self) -> list[JobId]:
        """Returns the jobs of the workers that no earlier call has seen."""
        found: set[str] = set()
        for worker in filter(belongs_to_current_user, self._published()["workers"]):
            if worker["claim_id"] in self._known_claims:
                continue
            self._known_claims.add(worker["claim_id"])
            try:
                answer = self._agent.call("claims", {"claim_id": worker["claim_id"], "node": worker["node_id"]})
            except ShoalError as error:
                output.warn(f"the worker on {worker['node']} is left out: {error.message}")
            else:
                found |= {claim_texts.job(claim) for claim in answer["claims"] if claim.get("job")}
        return [parse_job_id(each) for each in sorted(found)]

    def is_published(self) -> bool:
        answer = self._published()
        return any(map(belongs_to_current_user, (*answer["workers"], *answer["supervisors"])))

    def _warn_if_down(self) -> None:
        """While workers fail in a row, the log of the one that runs does not have the error yet."""
        for service in ask_services(self._agent, self._name):
            if service.state == "down" and service.failure and belongs_to_current_user(service.to_map()):
                output.warn(f"{self._name} is down; {service.unhealthy or last_failure(service, time.time())}")

    def _published(self) -> TableRow:
        with contextlib.suppress(UnknownCall, BadArgument):  # an old agent, or a name that only a job can have
            return self._agent.call("workers", {"name": self._name})
        return {"workers": [], "supervisors": []}

    def _supervisor_nodes(self) -> list[str]:
        return sorted({row["node"] for row in self._published()["supervisors"] if belongs_to_current_user(row)})

    def _in_queues(self) -> list[tuple[JobId, TableRow]]:
        queues = [self._queues.local_queue, *home_queues(self._queues)]
        for node in self._supervisor_nodes():
            try:
                if isinstance(queue := self._queues.current_queue_of_node(node), RemoteQueue):
                    queues.append(queue)
            except ShoalError as error:
                output.warn(f"your jobs of {node} are left out: {error.message}")

        def read(queue: QueueClient) -> Sequence[TableRow]:
            return queue.call(ListJobs(limit=_SEARCHED_JOBS))["jobs"] if queue.exists else ()

        return [
            (parse_job_id(job["id"] + self._queues.node_suffix_for_job_id(queue, job["shown"]["job"])), job)
            for queue, jobs in from_each(queues, read)
            for job in jobs
            if job["shown"]["name"] == self._name
        ]

    def _why_none(self) -> ShoalError:
        name, services = self._name, list[ServiceStatus]()
        with contextlib.suppress(UnknownCall):
            services = ask_services(self._agent)
        named = [each for each in services if each.name == name]
        own = next((each for each in named if belongs_to_current_user(each.to_map())), None)
        if own and own.lost_on:
            return Unreachable(f"the jobs of {name} were started from {listed(own.lost_on)}, which does not answer")
        if own and own.supervisor:
            hint = f"its supervisor starts them from {own.supervisor}; shoal workers {name} shows its last failure"
            return Refused(f"found no jobs of {name}", hint=hint)
        if own:
            return Refused(f"found no submitted jobs among the workers of {name}, and only those have a log")
        if named:
            users = listed([each.user or "another user" for each in named])
            return Refused(f"{name} belongs to {users}, and you can read only your own logs")
        close = closest_match(name, sorted({each.name for each in services}))
        hint = "ids are 17, 17_3 or 17@NODE; shoal jobs lists them, and shoal jobs @NODE those submitted on that node"
        text = f"{name!r} is no id of a job, and no name of your workers or of your jobs here"
        return UsageError(text, hint=f"did you mean {close}?" if close else hint)


def _failed_at(task: TableRow) -> float:
    """Returns the time by which the last failure is chosen; 0 for a job that has nothing to tell.

    A supervisor cancels a worker that hangs, but also a sound one. So that counts only if it began after all failures.
    """
    return (task["state"] != CANCELLED and task["ended_at"]) or task["started_at"] or 0
