"""`QueueRequestHandler`: answers the requests of `client_messages`.

The handler does not wait for jobs or nodes. The queue's event loop calls it again until a request has a result.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ...errors import UnknownCall, Unreachable
from ..detached.runner_messages import LogPart, ReadLog
from ..keeper.started_script import with_present_script
from ..model.plain import JobMessage
from .attempt import TaskAttempt
from .batch import WAITING, BatchJob, JobId
from .client_messages import (
    AwaitJob,
    CancelJobs,
    FetchLog,
    ListJobs,
    ListTasks,
    ListTasksOfAttempt,
    OpenLinks,
    ResendJob,
    RetryJob,
    ReviveJob,
    SetTimeLimit,
    SubmitBatch,
)
from .reports import JobReports
from .store import JobStore, job_kind_digest

if TYPE_CHECKING:
    from .dispatch import Dispatcher
    from .runner_links import RunnerLinks

_PAGE_SIZE = 1000
# Maximum time for which a restarted queue delays requests while it waits for the nodes to report on its running tasks.
_CATCH_UP_SECONDS = 5.0
# Maximum time for which `submit` waits for the remaining ssh logins, if at least one node is connected.
_MORE_LOGINS_SECONDS = 3.0
# Maximum time for which `submit` waits for ssh logins while no node is connected.
_LOGIN_SECONDS = 15.0
# A user's command retries a failed ssh login if the failure is at least this many seconds old.
_RELOGIN_SECONDS = 5.0
_FETCH_LOG_TIMEOUT_SECONDS = 45.0


class PendingRequest:
    """A client's request that is not answered yet. `reply` passes the answer to the thread that serves the client."""

    def __init__(self, request: JobMessage, reply: Callable[[JobMessage], None]) -> None:
        self.request: JobMessage = request
        self.reply: Callable[[JobMessage], None] = reply
        self.received_at: float = time.monotonic()
        self.awaited_nodes: list[str] | None = None
        """The ids of the nodes whose replies the request waits for; None until the nodes have been asked."""
        self.log_part: LogPart | None = None
        self._ownership = threading.Lock()

    def try_take_ownership(self) -> bool:
        """Returns True for the first caller only, so that a request is never both handled and refused.

        The event loop calls this before it handles the request. The client's thread calls it before it refuses the
        request.
        """
        return self._ownership.acquire(blocking=False)

    @property
    def deadline(self) -> float:
        """The monotonic time at which an `AwaitJob` request times out.

        It is infinite once that time has passed, and for all other requests, which the event loop retries on each tick.
        """
        seconds = self.request.seconds if isinstance(self.request, AwaitJob) else 0.0
        return self.received_at + seconds if self.age_s < seconds else math.inf

    @property
    def is_mutating(self) -> bool:
        return isinstance(self.request, SubmitBatch | CancelJobs | RetryJob | SetTimeLimit)

    @property
    def age_s(self) -> float:
        return time.monotonic() - self.received_at


def with_job_id_for_number(request: JobMessage, store: JobStore) -> JobMessage:
    """Returns the request with its target named by the job's id, if the client has named it by the job's number."""
    target = getattr(request, "target", None)
    return request if target is None else request.replace(target=store.resolve_number(target))


def answer_read_only_request(
    request: JobMessage, store: JobStore, reports: JobReports, waited_s: float
) -> dict[str, Any] | None:
    """Returns the result of a request that only reads the job database.

    Returns None for an `AwaitJob` whose job has not finished and whose timeout has not expired.
    """
    match request:
        case ListJobs(after=int(after)):
            ids = store.job_ids(after, _PAGE_SIZE)
            next_after = ids[-1] if len(ids) == _PAGE_SIZE else None
            return {"jobs": [reports.job_summary(JobId(job=job)) for job in ids], "next": next_after}
        case ListJobs():
            rows, total = store.list_jobs(request.limit)
            return {"jobs": [reports.job_summary(JobId(job=row["id"])) for row in rows], "total": total}
        case AwaitJob():
            is_due = waited_s >= request.seconds or store.is_finished(request.target)
            return reports.job_summary(request.target) if is_due else None
        case ListTasks():
            if request.target is not None:
                store.job_row(request.target)  # raises NoMatch for an unknown id
            rows = store.task_rows(request.target, _PAGE_SIZE, request.after)
            attempt = request.attempt if isinstance(request, ListTasksOfAttempt) else None
            return reports.task_page(rows, is_last=len(rows) < _PAGE_SIZE, logs_of_attempt=attempt)
        case _:
            raise UnknownCall("your queue is of an earlier release", hint="it ends a minute after its last job")


class QueueRequestHandler:
    """Computes the results of the requests that clients send to a job queue.

    The callback `cancel_claims` stops a task through the node agents, which may reach a node that ssh cannot. The
    callback `new_id` allocates the id for a new job.
    """

    def __init__(
        self,
        store: JobStore,
        dispatcher: Dispatcher,
        links: RunnerLinks,
        cancel_claims: Callable[[TaskAttempt], None],
        new_id: Callable[[BatchJob], int],
    ) -> None:
        self._new_id = new_id
        self._store, self._dispatcher, self._links, self._cancel_claims = store, dispatcher, links, cancel_claims
        self._catch_up_until = time.monotonic() + _CATCH_UP_SECONDS

    def try_answer(self, call: PendingRequest) -> dict[str, Any] | None:
        """Handles a client's request, and returns its result. Raises ShoalError.

        Returns None if the result is not available yet; the caller then tries again later.
        """
        request = with_job_id_for_number(call.request, self._store)
        match request:
            case SubmitBatch():
                job = self._store.add_job(request.batch, request.tasks, request.token, time.time(), self._new_id)
                self._dispatcher.clear_node_faults(job_kind_digest(request.batch))
                return {"id": job}
            case OpenLinks():
                return self._open_ssh_connections_and_report(call, request)
            case FetchLog():
                return self._fetch_log(call, request)
            case _ if time.monotonic() < self._catch_up_until and self._dispatcher.is_awaiting_status_after_restart:
                # After a restart, delay the request until the nodes have reported the states of the running tasks.
                return None
            case CancelJobs():
                return self._cancel_jobs(request)
            case SetTimeLimit():
                return self._handle_set_time_limit(request)
            case RetryJob():
                return self._retry_job(request)
            case _:
                return answer_read_only_request(
                    request, self._store, JobReports(self._store, self._dispatcher, time.time()), call.age_s
                )

    def _handle_set_time_limit(self, request: SetTimeLimit) -> dict[str, Any]:
        """Stores the job's new time limit, if one is given. Returns the job's spec, waiting count and active claims."""
        target = request.target
        job = self._store.job_row(target)
        if request.time_s is not None:
            self._store.set_time_limit(target.job, request.time_s)

        claim_ids: dict[str, str] = {}
        for attempt in self._dispatcher.attempts.values():
            is_target = attempt.job == target.job and target.task in (None, attempt.task)
            if is_target and self._store.is_current_attempt(attempt):
                task_id = JobId(job=attempt.job, task=attempt.task if job["is_array"] else None)
                claim_ids[str(task_id)] = attempt.claim_id
        batch = self._store.load_job_definition(target.job)
        return {
            "spec": batch.spec.replace(variables={}).to_map(),
            "waiting": self._store.task_counts(target)[WAITING],
            "claims": claim_ids,
            "script": batch.script,
            "script_at": batch.script_at,
            "job": target.job,
            "queue_id": self._store.queue_id,
        }

    def _cancel_jobs(self, request: CancelJobs) -> dict[str, Any]:
        """Cancels the requested jobs, and returns the number of cancelled tasks for each id."""
        if request.target is not None:
            self._store.job_row(request.target)  # raises NoMatch for an unknown id
            targets = [request.target]
        else:
            targets = [JobId(job=job) for job in self._store.unfinished_job_ids(request.name)]

        cancelled, unreachable_attempts = self._dispatcher.cancel(*targets)
        for attempt in unreachable_attempts:
            self._cancel_claims(attempt)
        return {"cancelled": cancelled, "ended": [str(target) for target in targets if self._store.is_finished(target)]}

    def _retry_job(self, request: RetryJob) -> dict[str, Any]:
        target = request.target
        counts = self._store.revive_job(target) if isinstance(request, ReviveJob) else self._store.retry_tasks(target)
        if isinstance(request, ResendJob):  # Only now, so that a refused retry leaves the job as it was.
            batch = self._store.load_job_definition(target.job)
            batch = batch.replace(spec=batch.spec.replace(files=request.files), script=request.script)
            self._store.replace_job_definition(target.job, batch)
        for job in counts:
            self._dispatcher.clear_node_faults(self._store.job_row(JobId(job=job))["kind"], job)
            self._accept_present_script(job)
        return {
            "tasks": counts[target.job],
            "dependents": {str(job): count for job, count in counts.items() if job != target.job},
            "request": self._store.load_job_definition(target.job).spec.request,
        }

    def _accept_present_script(self, job: int) -> None:
        """Lets nodes run a job's script as it is now, even if the user edits it again before a task starts."""
        batch = self._store.load_job_definition_or_blank(job)
        if (terms := with_present_script(batch.spec.terms, batch.spec.directory)) != batch.spec.terms:
            self._store.replace_job_definition(job, batch.replace(spec=batch.spec.replace(terms=terms)))

    def _open_ssh_connections_and_report(self, call: PendingRequest, request: OpenLinks) -> dict[str, Any] | None:
        """Starts ssh logins at the requested nodes, and reports the outcome.

        Returns None while logins are in progress. The event loop then calls this method again.
        """
        links = self._links
        if call.awaited_nodes is None:
            call.awaited_nodes = self._start_logins(request)

        connected = [node_id for node_id in request.nodes if links.is_up(node_id)]
        timeout_s = _MORE_LOGINS_SECONDS if connected else _LOGIN_SECONDS
        if any(map(links.is_logging_in, call.awaited_nodes)) and call.age_s < timeout_s:
            return None

        problems: list[str] = []
        for node_id in request.nodes:
            # Skip an outdated "not in the cluster" error while a new login is in progress. The client has just seen the
            # node in the cluster, so the node is probably back.
            if links.was_node_absent(node_id) and links.is_logging_in(node_id):
                continue
            if problem := links.link_error(node_id):
                problems.append(problem)
        warnings = [warning for warning in map(links.runner_warning, connected) if warning]
        return {"open": len(connected), "problems": problems, "warnings": warnings}

    def _start_logins(self, request: OpenLinks) -> list[str]:
        """Starts ssh logins at the requested nodes, and returns the ids of the nodes to wait for."""
        links = self._links
        # If some node is connected already, do not wait for nodes whose last login failed, unless the client insists.
        skips_failed = any(map(links.is_up, request.nodes)) and not request.insists
        awaited = [node_id for node_id in request.nodes if not (skips_failed and links.link_error(node_id))]
        for node_id, name in request.nodes.items():
            if request.insists:
                links.end_backoff(node_id)
            max_backoff_s = 0.0 if links.was_node_absent(node_id) else _RELOGIN_SECONDS
            links.ensure_link(node_id, name, max_backoff_s=max_backoff_s)
        return awaited

    def _fetch_log(self, call: PendingRequest, request: FetchLog) -> dict[str, Any] | None:
        """Asks a node for part of a log file, and returns the data once it has arrived. Raises Unreachable.

        Until then it returns None, and the event loop calls this method again.
        """
        links = self._links
        node_id = request.node_id
        if call.log_part is not None:
            return {"data": call.log_part.data, "problem": call.log_part.problem, "file": call.log_part.file}

        is_first_try = call.awaited_nodes is None
        if is_first_try:
            call.awaited_nodes = []
            links.ensure_link(node_id, request.node, max_backoff_s=0.0)
        if not links.is_up(node_id):
            call.awaited_nodes = []  # makes a later try send `ReadLog` again, once the node is connected
        elif not call.awaited_nodes:
            call.awaited_nodes = [node_id]
            links.send(node_id, ReadLog(path=request.path, offset=request.offset))

        may_still_answer = links.is_up(node_id) or links.is_logging_in(node_id)
        if call.age_s > _FETCH_LOG_TIMEOUT_SECONDS or not may_still_answer:
            raise Unreachable(links.link_error(node_id) or f"{request.node} does not answer")
        return None
