"""`ClaimRequests`: asks the agent for resources for a queue's waiting tasks, and decides which task goes next.

A job queue may hold 100 000 tasks, but a waiting request costs a thread and a connection. So all tasks that the same
grant would serve share one request, which names the next of them. These are the tasks of one *job kind* (jobs with
equal needs; `store.job_kind_digest`) that avoid the same nodes (see `avoidance`). A retry that avoids a node thus has
its own request, and does not keep other tasks from that node.

Each sync (`sync_with_ready_tasks`) compares the requests with the tasks that may start. It then makes, replaces or
withdraws requests:

    state      it begins when                       the next sync
    unsent     the request is new, or was granted   sends it
    waiting    a sync has sent it                   replaces it if its task, its age or its avoided nodes have changed
    paused     it was refused                       sends it after 2 s, or at once if one of those has changed

Once resources are granted, the request at once waits for the next task. If the granted task starts, the dispatcher
calls `record_task_start`. Otherwise it calls `release_unused_claims`, and the job gets its turn and its age back; the
request can also be paused for 10 s. An answer to a request that was withdrawn or replaced is ignored.

**Turns.** Jobs that have not started a task go first, oldest first. Then comes the array whose last turn is longest
ago. Within one request, the queue simply names the task whose turn it is. Between two requests the nodes decide, by
age. So a request for a job that has not started takes over the age of the arrays' requests, which move behind it.
Other users are not affected, because the queue's oldest request is as old as before.

Example: array 1 has run its task 0, and its request for task 1 has waited for 60 s. Now job 2, of another kind, is
submitted. Its request gets an age of 60 s, and the array's request starts again at 0 s. Had job 2 been of the same
kind, the one request would have kept its age, and named job 2 instead.

All pauses and ages use the monotonic clock. The wall clock only tells how long ago a job was submitted.
"""

from __future__ import annotations

import itertools
import math
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ....client.placement_rules import format_rules_as_flags, select_cross_node_rules
from ....errors import BadFrame
from ...claiming.agent_client import IGNORE_PEAK_MEMORY, build_reserve_call_arguments, new_secret, wait_arguments
from ...claiming.node_backoff import NodeBackoff
from ...model.keeper_messages import CANCELLED, CopyEnded
from ...model.plain import PlainValue
from ..attempt import TaskAttempt
from ..batch import FAILED, WAITING, JobId
from ..database import StoreUnwritable
from ..process.start_lock import is_lock_file_released, write_claim_id_to_lock_file
from ..store import JobStore, nodes_where_task_failed
from .avoidance import NodeFaultsOfJob, NodeFaultsOfJobKind
from .flushing_tasks import FlushingTasks

if TYPE_CHECKING:
    from ..runner_links import RunnerLinks
    from ..waiters import ClaimsRefused, ClaimWaiter

RequestKey = tuple[str, frozenset[str]]
"""Identifies a request: the job kind (a digest of the jobs' needs), and the ids of the nodes that its tasks avoid."""

# Maximum number of job kinds (groups of jobs with equal needs) that request resources at once. Newer kinds wait.
MAX_KINDS = 64
# Maximum number of claim requests that one job queue has open at once. Each costs a thread and a connection.
_MAX_REQUESTS = 128
# Seconds before a refused request is sent again. Also the minimum interval between updates of a request's task count.
_RESEND_SECONDS = 2.0
# Seconds for which granted resources stay reserved while the queue logs in at the node and the task's processes take
# them over.
_ADOPT_SECONDS = 60.0
# Seconds for which a job's files may be unavailable, as during a remount of a share, before they count as missing.
_MISSING_FILES_SECONDS = 120.0
# A request tells the agent how long it has already waited. A wait below this many seconds is reported as 0, because it
# is only the time that the queue took to build the request.
_MIN_AGE_SECONDS = 0.05
# After this many failures in a row to launch its tasks, a job goes behind the other jobs. The job itself may be at
# fault, for example if opening its log file hangs.
_MAX_FAILED_STARTS = 5
# Seconds between two removals of the scheduling records of finished jobs.
_PRUNE_SECONDS = 60.0


class _ClaimRequestParameters(PlainValue):
    """The contents of a request for resources. When they change, the queue sends the agent a new request."""

    job: int
    task: int
    avoid: Sequence[str]
    tasks: int
    """The number of waiting tasks that this one request stands for, including `task`."""
    since: float
    """The time from which the request's age counts."""
    heeds_peaks: bool = False
    """True if the request excludes nodes with less free memory than earlier runs of the job used at their peak."""
    spares_retry: bool = False
    """True if the request avoids some nodes only because the named task has failed on them before."""


class _SharedClaimRequest:
    """One request to the agent for resources, on behalf of all waiting tasks that have the same needs.

    It asks for one task at a time, and is sent again for the next task each time it is granted.
    """

    def __init__(self, key: RequestKey, since: float) -> None:
        self.key: RequestKey = key
        self.kind: str = key[0]
        self.since: float = since
        """The time from which the request's age counts.

        It is reset when resources are granted, and `_prioritize_unstarted_jobs` adjusts it.
        """
        self.waiter: ClaimWaiter | None = None
        """The open call to the agent; None while the request is unsent or paused."""
        self.paused_until: float = -math.inf
        """The end of the pause after a refusal or a failed database write.

        An unchanged request is not sent to the agent again before this time.
        """
        self.refusal: str = ""
        """Why the agent last refused this request, to show to the user. It is cleared when the request is granted."""
        self._last_unusable_nodes: frozenset[str] = frozenset()
        """The last known value of `avoided_nodes_unsuitable_for_job`.

        It fills the gap after the request is sent again, until the agent has supplied a new value.
        """

        # The next four attributes describe the request as it was last sent to the agent.
        self.asked: _ClaimRequestParameters = _ClaimRequestParameters(job=0, task=0, avoid=(), tasks=0, since=since)
        self.args: Mapping[str, Any] = {}
        self.asked_at: float = -math.inf
        self.start_lock: bytes = b""
        """The path of a lock file, if a service's supervisor submitted the job.

        The supervisor holds the lock for as long as it still wants the job to start.
        """

    @property
    def avoided_nodes_unsuitable_for_job(self) -> frozenset[str]:
        """The nodes on the request's avoid list that the job could not use even if they were healthy.

        A fault on one of these nodes therefore does not explain why the job is waiting.
        """
        if self.waiter is None or self.waiter.unusable_avoided_nodes is None:
            return self._last_unusable_nodes
        return self.waiter.unusable_avoided_nodes

    def waiting_reason(self, job: int) -> str:
        """Returns the agent's explanation of why `job` waits for resources; "" if the request is not waiting."""
        if self.waiter is None:
            return ""
        if not self.waiter.start_forecast:
            return self.waiter.waiting_text
        text = self.waiter.start_forecast if self.asked.job == job else f"behind job {self.asked.job}"
        # A forecast alone does not explain why the job cannot use free capacity.
        if self.args.get("whole_node"):
            text += " (needs a whole node)"
        if rules := select_cross_node_rules(self.args.get("options", {})):
            text += f" (with {format_rules_as_flags(rules)})"
        return text

    def withdraw(self) -> None:
        self._last_unusable_nodes = self.avoided_nodes_unsuitable_for_job
        if self.waiter is not None:
            self.waiter.close()
        self.waiter = None

    def is_due_for_sending(self, wanted: _ClaimRequestParameters, now: float) -> bool:
        """Returns True if the request must be sent now, because its contents have changed or its pause is over."""
        if wanted.replace(tasks=0) != self.asked.replace(tasks=0):
            return True
        if self.waiter is None:
            return now >= self.paused_until
        # The task count is only for display, so updates of it are rate-limited.
        return wanted.tasks != self.asked.tasks and now >= self.asked_at + _RESEND_SECONDS


class _JobSchedulingHistory:
    """The scheduling record of one job: when it last got resources, and where its tasks have failed.

    It is created when an array first gets resources, or when any job first meets a fault.
    """

    def __init__(self) -> None:
        self.turn = 0
        """The job's position in the round robin among jobs; 0 until it first gets resources.

        Jobs with lower numbers are served first. A job that has been served gets the highest number.
        """
        self.failed_starts = 0
        """The number of consecutive attempts that could not start. Failures due to missing files do not count."""
        self.faults = NodeFaultsOfJob()


class _DesiredClaimRequest:
    """Describes a request for resources that the job queue should have open at the agent.

    The request is for task number `task` of `job`. `is_new` is True if none of the job's tasks has started yet.
    """

    def __init__(self, job: sqlite3.Row, task: int, *, is_new: bool, avoids_nodes_for_retry: bool) -> None:
        self.job = job
        self.task = task
        self.is_new = is_new
        self.avoids_nodes_for_retry = avoids_nodes_for_retry
        self.tasks = 0
        """The number of tasks that share the request. `_compute_desired_requests` adds them up."""


class ClaimsAwaitingTaskStart:
    """Resources that the agent has granted to a task which has not started yet. `waiter` holds them until the start.

    If the task does not start, the job must not lose its place in line. So `since` saves when its wait began, and
    `turn` its position in the round robin among jobs.
    """

    def __init__(self, request: _SharedClaimRequest, waiter: ClaimWaiter, turn: int) -> None:
        self.waiter: ClaimWaiter = waiter
        self.key: RequestKey = request.key
        self.args: Mapping[str, Any] = request.args
        self.job: int = request.asked.job
        self.task: int = request.asked.task
        self.since: float = request.since
        self.turn: int = turn


class ClaimRequests:
    """Asks the agent for claims (leases on resources) for the waiting tasks of one job queue."""

    def __init__(  # noqa: PLR0913 - its surroundings
        self,
        store: JobStore,
        links: RunnerLinks,
        request_claims: Callable[[Mapping[str, Any]], ClaimWaiter],
        attempts: Mapping[str, TaskAttempt],
        *,
        wall_clock: Callable[[], float],
        monotonic_clock: Callable[[], float],
    ) -> None:
        """Begins with no open requests, and with no record of any job or node.

        `store` supplies the waiting tasks, and `links` tells which nodes are unreachable. `request_claims` sends a
        request to the agent. `attempts` is a live view of the attempts (runs of tasks) in progress, by claim id.
        """
        self._store = store
        self._links = links
        self._request_claims = request_claims
        self._attempts = attempts
        self._wall_clock = wall_clock
        self._monotonic_clock = monotonic_clock
        self._requests: dict[RequestKey, _SharedClaimRequest] = {}
        self._grants: dict[str, ClaimsAwaitingTaskStart] = {}
        """The resources that are reserved for tasks which have not started yet, by claim id."""
        self._kind_faults: dict[str, NodeFaultsOfJobKind] = {}
        """The nodes to avoid for each job kind (group of jobs with equal needs).

        A kind has an entry while it asks for resources, holds some for a task that has not started, or avoids a node.
        """
        self._histories: dict[int, _JobSchedulingHistory] = {}
        """The scheduling records of individual jobs, by job id.

        A job with a record may need different treatment, so it is not merged with similar jobs when the ready jobs are
        listed.
        """
        self.flushing: FlushingTasks = FlushingTasks(attempts)
        self._turns = itertools.count(1)
        self._prune_at = monotonic_clock() + _PRUNE_SECONDS
        """The time at which the scheduling records of finished jobs are next removed."""
        self.disk_problem: str = ""
        """The error of the store's last write, to show to the user. The dispatcher clears it after a write succeeds."""
        self.remote_dependency_reasons: Mapping[int, str] = {}
        """For each job that depends on a job of another node, the waiting reason to show. The dispatcher sets it."""

    @property
    def is_requesting_claims(self) -> bool:
        return bool(self._kind_faults)

    def sync_with_ready_tasks(self) -> None:
        """Creates, replaces and withdraws claim requests, so that they match the tasks that are ready to start."""
        now = self._monotonic_clock()
        desired_requests = self._compute_desired_requests(now)
        for key in self._requests.keys() - desired_requests.keys():
            self._requests.pop(key).withdraw()
        for key, desired in desired_requests.items():
            if key not in self._requests:
                self._requests[key] = _SharedClaimRequest(key, self._monotonic_submit_time(desired.job, now))
        self._prioritize_unstarted_jobs(desired_requests, now)
        for key, desired in desired_requests.items():
            self._send_request_if_due(self._requests[key], desired, now)
        self._prune_job_histories_and_faults(now)

    def _monotonic_submit_time(self, job: sqlite3.Row, now: float) -> float:
        """Returns the time of a job's submission, converted to the monotonic clock."""
        return now - max(0.0, self._wall_clock() - job["submitted_at"])

    def _get_or_create_job_history(self, job: int) -> _JobSchedulingHistory:
        """Returns a job's scheduling record, and creates it if the job has none."""
        return self._histories.setdefault(job, _JobSchedulingHistory())

    def _compute_desired_requests(self, now: float) -> dict[RequestKey, _DesiredClaimRequest]:
        """Returns the claim requests that should exist, in the order in which they should be served.

        Tasks share a request if their jobs are of one kind (have equal needs) and they avoid the same nodes. Each
        request names the first of its tasks, and counts all of them.
        """
        jobs = self._store.ready_jobs(ungrouped=self._histories)
        oldest_kinds = set(itertools.islice(dict.fromkeys(job["kind"] for job in jobs), MAX_KINDS))
        admitted_jobs = (job for job in jobs if job["kind"] in oldest_kinds)
        requests: dict[RequestKey, _DesiredClaimRequest] = {}
        for job in sorted(admitted_jobs, key=self._round_robin_sort_key):
            has_failed = job["id"] in self._histories and self._histories[job["id"]].faults.has_failed
            job_avoids = frozenset(self._nodes_avoided_by_job(job["id"], now))
            # Shortcut: if no task of this job has failed, all its tasks avoid the same nodes. So they can all be added
            # to a matching request without being read from the database.
            earlier = requests.get((job["kind"], job_avoids))
            if earlier is not None and not has_failed:
                earlier.tasks += job["tasks"]
                continue
            remaining_tasks = job["tasks"]
            for task, task_avoids in self._next_tasks_with_avoided_nodes(job["id"]):
                key = (job["kind"], job_avoids | task_avoids)
                if key not in requests and len(requests) < _MAX_REQUESTS:
                    has_started, _ = self._round_robin_sort_key(job)
                    requests[key] = _DesiredClaimRequest(
                        job, task, is_new=not has_started, avoids_nodes_for_retry=not task_avoids <= job_avoids
                    )
                if key in requests:
                    # Count the tasks that wait behind this request. A retry that avoids particular nodes counts as one.
                    # Any other task also represents the rest of its job.
                    requests[key].tasks += 1 if task_avoids else max(1, remaining_tasks)
                remaining_tasks -= 1
        return requests

    def _round_robin_sort_key(self, job: sqlite3.Row) -> tuple[bool, int]:
        """Returns a sort key that puts jobs that have not started a task first, then the least recently served job."""
        turn = self._histories[job["id"]].turn if job["id"] in self._histories else 0
        return bool(turn or job["has_started"]), turn

    def _next_tasks_with_avoided_nodes(self, job: int) -> Iterator[tuple[int, frozenset[str]]]:
        """Yields the one or two waiting tasks of a job to request resources for, each with the node ids that it avoids.

        The first is the job's next waiting task. If it is a retry, it avoids the nodes on which it has failed. Those
        nodes should not stay idle, so in that case the job's first task that is not a retry is yielded too.
        """
        first = self._store.first_task_in_state(job, WAITING)
        task_avoids = frozenset(nodes_where_task_failed(first))
        if task_avoids:
            faults = self._get_or_create_job_history(job).faults
            faults.has_failed = True
            if first["number"] in faults.unrestricted_retries:
                task_avoids = frozenset[str]()
        yield first["number"], task_avoids
        if task_avoids and (untried := self._store.first_waiting_task_not_a_retry(job)) is not None:
            yield untried["number"], frozenset()

    def _nodes_avoided_by_job(self, job: int, now: float) -> dict[str, str]:
        """Returns the ids of the nodes that all tasks of a job avoid, each with the reason."""
        if job not in self._histories:
            return {}
        busy = (node_id for each in self._attempts.values() if each.job == job for node_id in each.node_ids)
        return self._histories[job].faults.avoided_nodes(now, busy) | self.flushing.congested_nodes(job)

    def _prioritize_unstarted_jobs(
        self, desired_requests: Mapping[RequestKey, _DesiredClaimRequest], now: float
    ) -> None:
        """Adjusts the requests' ages so that new jobs, which have not started a task, are served before started jobs.

        The nodes serve the oldest request first. This is fair to other users, because a request only takes over the age
        of another request of this queue, or the age of its own job.
        """
        new = [(self._requests[key], desired) for key, desired in desired_requests.items() if desired.is_new]
        if not new or len(desired_requests) == 1:
            return
        # Make each request for a new job at least as old as that job.
        for request, desired in new:
            submitted_at = self._monotonic_submit_time(desired.job, now)
            # Allow a second of tolerance, because the wall clock and the monotonic clock are not read at the same
            # instant.
            if submitted_at < request.since - 1:
                request.since = submitted_at
        # The oldest request is served first. So if a started job has waited longer than some new job, transfer its
        # waiting time to the first new job, and restart its own wait from zero.
        youngest_new_since = max(request.since for request, _ in new)
        first_new, _ = new[0]
        for key, desired in desired_requests.items():
            request = self._requests[key]
            if not desired.is_new and request.since < youngest_new_since:
                first_new.since = min(first_new.since, request.since)
                request.since = now

    def _send_request_if_due(self, request: _SharedClaimRequest, desired: _DesiredClaimRequest, now: float) -> None:
        """Sends the request to the agent, unless an identical request is already waiting or was just refused."""
        if self._cancel_job_if_supervisor_withdrew_it(request, desired.job["id"]):
            return
        job = desired.job
        kind = self._kind_faults.setdefault(request.kind, NodeFaultsOfJobKind())
        kind.start_peak_memory_filter_timeout(now)
        wanted = _ClaimRequestParameters(
            job=job["id"],
            task=desired.task,
            avoid=sorted({*request.key[1], *kind.backoff.active_faults(now), *self._links.link_errors()}),
            tasks=desired.tasks,
            since=request.since,
            heeds_peaks=bool(job["name"]) and kind.should_filter_nodes_by_peak_memory(now),
            spares_retry=desired.avoids_nodes_for_retry,
        )
        if request.is_due_for_sending(wanted, now):
            self._send_request(request, wanted, job, now)

    def _send_request(
        self, request: _SharedClaimRequest, wanted: _ClaimRequestParameters, job: sqlite3.Row, now: float
    ) -> None:
        """Asks the agent for resources for the task in `wanted`, replacing any previous version of the request.

        The request keeps its place in line, because it tells the agent how long it has already waited.
        """
        request.withdraw()
        try:
            batch = self._store.load_job_definition(wanted.job)
        except BadFrame as error:
            self.end_waiting_tasks(JobId(job=wanted.job), FAILED, f"its definition cannot be read: {error.message}")
            return
        request.start_lock = batch.tie
        if self._cancel_job_if_supervisor_withdrew_it(request, wanted.job):
            return

        # Build the call's arguments. The claim id includes this queue's id, so that clients can tell which queue a
        # claim belongs to.
        claim_id = new_secret()[:8] + self._store.queue_id
        args = build_reserve_call_arguments(batch.spec, claim_id, [*wanted.avoid], is_submitted=True)
        shown_id = JobId(job=wanted.job, task=wanted.task if job["is_array"] else None)
        age_s = now - request.since if now > request.since + _MIN_AGE_SECONDS else 0.0
        args |= wait_arguments(math.inf, age_s)
        args |= {"job": str(shown_id), "tasks": wanted.tasks, "adopt_s": _ADOPT_SECONDS}
        if job["name"] and not wanted.heeds_peaks:
            args |= IGNORE_PEAK_MEMORY

        # Tell the job's supervisor, if it has one, which claim to expect. The id is written into the supervisor's lock
        # file first, so that it is there before the claim exists. The file has room for only one claim.
        has_one_claim = not job["is_array"] and args.get("copies", 1) == 1
        if batch.tie and has_one_claim:
            write_claim_id_to_lock_file(batch.tie, args["claim_id"], batch.spec.terms.publish)

        request.waiter = self._request_claims(args)
        request.asked = wanted
        request.args = args
        request.asked_at = now
        request.paused_until = -math.inf

    def _cancel_job_if_supervisor_withdrew_it(self, request: _SharedClaimRequest, job: int) -> bool:
        """Cancels a waiting job whose supervisor has withdrawn it or has exited.

        Returns True if the job was cancelled.
        """
        if not request.start_lock or not is_lock_file_released(request.start_lock):
            return False
        request.withdraw()
        self.end_waiting_tasks(JobId(job=job), CANCELLED, "its supervisor has withdrawn it, or has ended")
        return True

    def _prune_job_histories_and_faults(self, now: float) -> None:
        """Frees the records of finished jobs, and of groups of similar jobs (kinds) that are no longer in use."""
        requested_kinds = {request.kind for request in self._requests.values()}
        granted_kinds = {grant.key[0] for grant in self._grants.values()}
        for kind in self._kind_faults.keys() - requested_kinds - granted_kinds:
            if not self._kind_faults[kind].backoff.active_faults(now):
                del self._kind_faults[kind]
        if now >= self._prune_at and self._histories:
            self._prune_at = now + _PRUNE_SECONDS
            unfinished = self._store.unfinished_job_ids()
            self._histories = {job: self._histories[job] for job in unfinished if job in self._histories}

    def tick(self) -> None:
        """Lets a retry return to the nodes on which it failed, if all other suitable nodes are down or cordoned."""
        for request in self._requests.values():
            if (
                request.asked.spares_retry
                and request.waiter is not None
                and request.waiter.are_all_fitting_nodes_unavailable
            ):
                self._allow_retry_on_any_node(request.asked)

    def _allow_retry_on_any_node(self, asked: _ClaimRequestParameters) -> None:
        self._get_or_create_job_history(asked.job).faults.unrestricted_retries.add(asked.task)

    def clear_node_faults(self, kind: str, job: int | None = None) -> None:
        """Lets jobs try avoided nodes again, because the user may have fixed the problems.

        The jobs of `kind` stop avoiding nodes that lacked their files. `job`, if given, also stops avoiding the nodes
        on which it kept failing or could not run.
        """
        if kind in self._kind_faults:
            self._kind_faults[kind].backoff.clear_missing_file_faults()
        if job in self._histories:
            self._histories[job].faults.clear_node_faults()

    def _find_request_by_waiter(self, waiter: ClaimWaiter) -> _SharedClaimRequest | None:
        return next((request for request in self._requests.values() if request.waiter is waiter), None)

    def handle_refusal(self, waiter: ClaimWaiter, refusal: ClaimsRefused) -> None:
        """Pauses a request that the agent has refused. If avoided nodes may be the cause, stops avoiding some of them.

        Only a cancellation or missing files end a job, because absent nodes and a stopped agent may come back.
        """
        if (request := self._find_request_by_waiter(waiter)) is None:
            return
        asked = request.asked
        kind = self._kind_faults[request.kind]
        request.withdraw()
        request.refusal = refusal.reason
        request.paused_until = self._monotonic_clock() + _RESEND_SECONDS
        if refusal.verdict == CANCELLED:
            self.end_waiting_tasks(JobId(job=asked.job), CANCELLED, "its request in line was cancelled")
        elif not refusal.verdict:
            # The call failed with an error. The cause may be that the request avoids a node which the agent no longer
            # knows, so clear the lists of such nodes.
            kind.backoff = NodeBackoff()
            if asked.job in self._histories:
                self._histories[asked.job].faults.wrong_arch_nodes.clear()
        elif self.flushing.congested_nodes(asked.job):
            pass  # These nodes return when their disks catch up, so the job need not settle for worse ones.
        elif asked.spares_retry:
            self._allow_retry_on_any_node(asked)
        elif refusal.verdict == "infeasible":
            self._handle_infeasible_request(request, kind)

    def _handle_infeasible_request(self, request: _SharedClaimRequest, kind: NodeFaultsOfJobKind) -> None:
        """Allows more nodes, or fails the job, after the agent has answered that no node can satisfy a request.

        Each call takes only the first of the steps below that applies.
        """
        asked = request.asked
        history = self._histories.get(asked.job)
        if asked.heeds_peaks:
            # Also allow nodes with less free memory than earlier runs of the job used.
            kind.disable_peak_memory_filter()
        elif history is not None and history.faults.wrong_arch_nodes:
            # If no other node is left, also allow the nodes whose processor could not run the program.
            history.faults.allow_wrong_arch_nodes_if_no_other_fits(kind, asked.avoid, request.asked_at)
        else:
            # Fail the job if its files are missing on every node that fits. But first retry the nodes on which only
            # other jobs missed their files.
            names_node = "node" in request.args
            why = kind.failure_reason_or_retry_avoided_nodes(
                asked.job, asked.avoid, request.asked_at, self._monotonic_clock(), names_node=names_node
            )
            if why is not None:
                self.end_waiting_tasks(JobId(job=asked.job), FAILED, why)

    def should_requeue_on_arch_mismatch(self, grant: ClaimsAwaitingTaskStart) -> bool:
        """Returns True if a node with the wrong CPU architecture should return the task to the queue, not fail it."""
        if "node" in grant.args:
            return False
        return grant.job not in self._histories or self._histories[grant.job].faults.skips_wrong_arch

    def end_waiting_tasks(self, target: JobId, state: str, reason: str) -> None:
        """Moves the waiting tasks of `target` to the final `state`.

        A failed write to the store is not retried here, because the cause for ending the tasks will come up again.
        """
        try:
            self._store.end_waiting_tasks(target, state, reason, self._wall_clock())
        except StoreUnwritable as error:
            self.disk_problem = error.message

    def accept_granted_claims(self, waiter: ClaimWaiter) -> ClaimsAwaitingTaskStart | None:
        """Takes charge of the resources that the agent has just granted, and readies the request for the next task.

        Returns None if the resources are no longer wanted. Otherwise the caller must later call `record_task_start`, or
        `release_unused_claims` if the task does not start.
        """
        request = self._find_request_by_waiter(waiter)
        if request is None or self._cancel_job_if_supervisor_withdrew_it(request, request.asked.job):
            return None
        now = self._monotonic_clock()

        # The job has now had its turn, so it goes behind the other jobs.
        is_array = "_" in request.args["job"]  # the id of an array's task looks like 7_0
        history = (
            self._get_or_create_job_history(request.asked.job) if is_array else self._histories.get(request.asked.job)
        )
        previous_turn = 0
        if history is not None:
            history.faults.unrestricted_retries.discard(request.asked.task)
            previous_turn = history.turn
            history.turn = next(self._turns)

        grant = ClaimsAwaitingTaskStart(request, waiter, previous_turn)
        self._grants[request.args["claim_id"]] = grant
        # Reset the request for its next task. Do not close the call to the agent (`waiter`), because that would release
        # the resources.
        request.waiter = None
        request.refusal = ""
        request.since = now
        self._kind_faults[request.kind].cancel_peak_memory_filter_timeout(now)
        return grant

    def record_task_start(self, attempt: TaskAttempt) -> None:
        """Records that a task is being started on its nodes, and clears those nodes' earlier launch failures.

        The task's processes now hold the resources themselves, so the queue stops holding them.
        """
        grant = self._grants.pop(attempt.claim_id)
        if attempt.job in self._histories:
            self._histories[attempt.job].failed_starts = 0
            self._histories[attempt.job].faults.started_on.update(attempt.node_ids)
        self._kind_faults[grant.key[0]].backoff.clear_faults(attempt.node_ids)
        grant.waiter.close()

    def release_unused_claims(self, claim_id: str, *, must_pause: bool = False) -> None:
        """Gives back the resources of a task that did not start, and restores its job's place in line.

        Does nothing if the task has started. With `must_pause`, the request pauses before it is sent again unchanged.
        """
        if (grant := self._grants.pop(claim_id, None)) is None:
            return
        grant.waiter.close()
        if grant.job in self._histories:
            self._histories[grant.job].turn = grant.turn
        if (request := self._requests.get(grant.key)) is not None:
            request.since = min(request.since, grant.since)
            if must_pause:
                request.paused_until = self._monotonic_clock() + 5 * _RESEND_SECONDS

    def record_start_failure(self, attempt: TaskAttempt, rank: int, end: CopyEnded) -> None:
        """Makes later requests avoid the node on which the copy `rank` of an attempt could not start."""
        job = self._store.job_row(JobId(job=attempt.job))
        # A wrong CPU architecture affects only this job, because jobs with the same needs may run other programs.
        if end.is_foreign:
            self._get_or_create_job_history(attempt.job).faults.wrong_arch_nodes[attempt.node_ids[rank]] = (
                end.error_message
            )
            return
        # Do not wait for the missing files of a job that was just submitted and never ran: they are likely a mistake.
        files_may_return = (
            self._store.has_any_task_started(attempt.job)
            or self._wall_clock() > job["submitted_at"] + _MISSING_FILES_SECONDS
        )
        files_timeout_s = _MISSING_FILES_SECONDS if files_may_return else 0.0
        kind = self._kind_faults.setdefault(job["kind"], NodeFaultsOfJobKind())
        kind.avoid_node_after_failed_launch(attempt, rank, end, self._monotonic_clock(), files_timeout_s)

    def record_flush_start(self, attempt: TaskAttempt, rank: int) -> None:
        """Records that a copy only waits for the disks, and at once avoids its node if too many do."""
        self.flushing.record_flush_start(attempt, rank)
        if attempt.node_ids[rank] in self.flushing.congested_nodes(attempt.job):
            # After a restart of the queue, the job has no history yet, and would be grouped with the jobs of its kind.
            self._get_or_create_job_history(attempt.job)
            self.sync_with_ready_tasks()

    def record_attempt_end(self, attempt: TaskAttempt) -> None:
        """Updates a job's failure history when an attempt ends, whether or not the attempt had started."""
        self.flushing.record_attempt_end(attempt)
        end = attempt.verdict
        is_failed_start = (
            attempt.task_state == WAITING and end is not None and end.problem is not None and not end.lacks_files
        )
        if is_failed_start:
            history = self._get_or_create_job_history(attempt.job)
            history.failed_starts += 1
            if history.failed_starts >= _MAX_FAILED_STARTS:
                history.turn = next(self._turns)
        if attempt.job in self._histories:
            self._histories[attempt.job].faults.record_attempt_end(attempt, self._monotonic_clock())

    def waiting_reason(self, job: sqlite3.Row) -> str:
        """Returns a text for the user that explains why the next task of a job has not started."""
        # First check the reasons for which the job is not requesting resources at all.
        if dependencies := self._store.unmet_dependencies(job["id"]):
            return f"waiting for job {', '.join(map(str, dependencies))}"
        if self._store.jobs_with_remote_dependencies(job["id"]):
            return self.remote_dependency_reasons.get(job["id"], "waiting for a job of another node")
        now = self._monotonic_clock()
        avoided = self._nodes_avoided_by_job(job["id"], now)
        if 0 < job["max_running"] <= job["starting"] + job["running"]:
            return "; ".join((f"at most {job['max_running']} of its tasks may run at a time", *avoided.values()))
        kind = self._kind_faults.get(job["kind"])
        if kind is None:
            return f"waiting behind {MAX_KINDS} other kinds of your jobs"

        # List up to two node faults. Skip the connection errors of nodes that the job could not use anyway.
        faults = [*avoided.values(), *(fault.reason for fault in kind.backoff.active_faults(now).values())]
        request = self._request_for_job(job, frozenset(avoided))
        unusable_nodes = frozenset[str]() if request is None else request.avoided_nodes_unsuitable_for_job
        faults += (error for node_id, error in self._links.link_errors().items() if node_id not in unusable_nodes)
        if len(faults) > 2:
            faults[2:] = [f"and {len(faults) - 2} more nodes are left out"]

        text = request.waiting_reason(job["id"]) if request else ""
        if not (text or faults):
            text = (request and request.refusal) or "waiting for its turn"
        return "; ".join(filter(None, (self.disk_problem, text, *faults)))

    def next_start_estimate(self, job: int) -> tuple[int, float | None] | None:
        """Returns the number of the job's next task, and the agent's estimate of its wait in seconds (or None).

        Returns None if the agent has given no forecast for a task of the job.
        """
        for request in self._requests.values():
            if request.asked.job == job and request.waiter is not None and request.waiter.start_forecast:
                return request.asked.task, request.waiter.starts_within_s
        return None

    def _request_for_job(self, job: sqlite3.Row, avoided: frozenset[str]) -> _SharedClaimRequest | None:
        """Returns the resource request that was sent for this job, or else a similar job's request that covers it."""
        own = (request for request in self._requests.values() if request.asked.job == job["id"])
        return next(own, self._requests.get((job["kind"], avoided)))
