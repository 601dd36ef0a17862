"""`ClaimRequests`: the requests for claims that a job queue has in the nodes' wait queue. It decides whose turn it is.

A job queue may hold 100 000 tasks, but a waiting request is a thread and a connection. So all tasks that the same grant
would serve share one request, which names the next of them. They are the tasks of one *kind* of job
(`store.job_kind_digest`) that avoid the same nodes (see `avoidance`). A retry that avoids a node thus has its own
request, and does not keep other tasks from that node.

`reconcile` compares the requests with the tasks that may start, and makes, replaces or withdraws them. A request is:

    state      it begins when                       the next `reconcile`
    unsent     the request is new, or was granted   sends it
    waiting    `reconcile` has sent it              replaces it if its task, its age or its avoided nodes have changed
    paused     it was refused                       sends it after 2 s, or at once if one of those has changed

A grant is open until it is `mark_grant_used` (the task starts) or `release_unused_grant` (the job gets its turn and its
age back). Meanwhile the request already waits for the next task. An answer to a request that was withdrawn or replaced
is ignored.
`release_unused_grant` can also pause the request, for 10 s.

**Turns.** Jobs that have not started a task go first, oldest first. Then comes the array whose last turn is longest
ago. Within one request, the queue simply names the task whose turn it is. Between two requests the nodes decide, by
age. So a request for a job that has not started takes over the age of the arrays' requests, and these go behind it.
Other users notice nothing of that, because the queue's oldest request is as old as before.

Example: array 1 has run its task 0, and its request for task 1 has waited for 60 s. Now job 2, of another kind, is
submitted. Its request gets an age of 60 s, and the array's request starts again at 0 s. Had job 2 been of the same
kind, the one request would have kept its age, and named job 2 instead.

All pauses and ages are by the steady clock. The wall clock is read only to learn how long ago a job was submitted.
"""

from __future__ import annotations

import itertools
import math
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ....client.placement_rules import among_copies, rules_text
from ....errors import BadFrame
from ...claiming.agent_client import IGNORE_PEAK_MEMORY, new_secret, reserve_arguments, wait_arguments
from ...claiming.node_backoff import NodeBackoff
from ...model.keeper_messages import CANCELLED, CopyEnded
from ...model.plain import PlainValue
from ..attempt import TaskAttempt
from ..batch import FAILED, WAITING, JobId
from ..database import StoreUnwritable
from ..process.start_lock import is_lock_file_released, write_claim_note
from ..store import JobStore, nodes_where_task_failed
from .avoidance import JobFaults, JobKindFaults

if TYPE_CHECKING:
    from ..runner_links import RunnerLinks
    from ..waiters import ClaimsRefused, ClaimWaiter

RequestKey = tuple[str, frozenset[str]]
"""A kind, and the nodes that the job or the task avoids."""

# Limit of the kinds in line, and of their requests. Younger kinds wait for their turn in the queue.
MAX_KINDS, _MAX_REQUESTS = 64, 128
# Seconds until a refused request is made again, and between two changes of the number of tasks that a request shows.
_PAUSE_SECONDS = 2.0
# Seconds for which claims are held for an attempt whose keepers do not adopt them: a login, and an adoption.
_ADOPT_SECONDS = 60.0
# Seconds for which the files of a job may be away, as when a share is mounted again, before they count as missing.
_AWAY_SECONDS = 120.0
# An age below this many seconds is sent as 0, because it is only the time that the queue took to make the request.
_MOMENT_SECONDS = 0.05
# Failed starts in a row after which a job loses its turn. The fault may be its own, such as a log that blocks.
_FALSE_STARTS = 5
# Seconds between two looks for jobs that are over.
_PRUNE_SECONDS = 60.0


class _RequestContent(PlainValue):
    """The task that a request names, and all else whose change makes the queue replace the request."""

    job: int
    task: int
    avoid: Sequence[str]
    tasks: int
    """The number of tasks that wait behind the request, with this one."""
    since: float
    """The time from which the request's age counts."""
    heeds_peaks: bool = False
    spares_retry: bool = False
    """True if it avoids some nodes only because this task has failed there."""


class _SharedRequest:
    """One request, which lasts over many grants: as long as any task waits behind it."""

    def __init__(self, key: RequestKey, since: float) -> None:
        self.key: RequestKey = key
        self.kind: str = key[0]
        self.since: float = since
        """The time from which its age counts. A grant resets it, and `_put_new_jobs_first` moves it."""
        self.waiter: ClaimWaiter | None = None
        """The open call to the agent; None while the request is unsent or paused."""
        self.paused_until: float = -math.inf
        """Before this time, the request is sent again only if it has changed."""
        self.refusal: str = ""
        """The reason of the last refusal since the last grant, to show to the user."""
        self._ruled_out: frozenset[str] = frozenset()
        """The value of `unusable_avoided_nodes` from the previous call to the agent.

        It is used until `waiter` has a new value.
        """

        # These describe what was last sent.
        self.asked: _RequestContent = _RequestContent(job=0, task=0, avoid=(), tasks=0, since=since)
        self.args: Mapping[str, Any] = {}
        self.asked_at: float = -math.inf
        self.start_lock: bytes = b""
        """The path of a lock file, if a service's supervisor submitted the job.

        The supervisor holds the lock for as long as it still wants the job to start.
        """

    @property
    def unusable_avoided_nodes(self) -> frozenset[str]:
        """The nodes on the request's avoid list that the job could not use even if they were healthy.

        A fault on one of these nodes therefore does not explain why the job is waiting.
        """
        if self.waiter is None or self.waiter.unusable_avoided_nodes is None:
            return self._ruled_out
        return self.waiter.unusable_avoided_nodes

    def withdraw(self) -> None:
        self._ruled_out = self.unusable_avoided_nodes
        if self.waiter is not None:
            self.waiter.close()
        self.waiter = None

    def must_send(self, wanted: _RequestContent, now: float) -> bool:
        """Returns True if the request must be sent now, so that it asks for what is `wanted`."""
        if wanted.replace(tasks=0) != self.asked.replace(tasks=0):
            return True
        if self.waiter is None:
            return now >= self.paused_until
        # The number of tasks is only shown, so a change of it can wait.
        return wanted.tasks != self.asked.tasks and now >= self.asked_at + _PAUSE_SECONDS


class _JobHistory:
    """The history of one job. An array has one from its first grant; any other job only after a fault."""

    def __init__(self) -> None:
        self.turn = 0
        """The number of the job's last turn among all turns of the queue; 0 before its first."""
        self.false_starts = 0
        """The attempts in a row that could not start, other than for missing files."""
        self.faults = JobFaults()


class _DesiredRequest:
    """A request that should be waiting: for this `task` of this `job`. `is_new`: the job has not started a task."""

    def __init__(self, job: sqlite3.Row, task: int, *, is_new: bool, spares_retry: bool) -> None:
        self.job = job
        self.task = task
        self.is_new = is_new
        self.spares_retry = spares_retry
        self.tasks = 0
        """The number of tasks for which the request stands. `_desired_requests` adds them up."""


class PendingGrant:
    """A granted request. The `waiter` holds the claims. `since` and `turn` are given back if nothing comes of it."""

    def __init__(self, request: _SharedRequest, waiter: ClaimWaiter, turn: int) -> None:
        self.waiter: ClaimWaiter = waiter
        self.key: RequestKey = request.key
        self.args: Mapping[str, Any] = request.args
        self.job: int = request.asked.job
        self.task: int = request.asked.task
        self.since: float = request.since
        self.turn: int = turn


class ClaimRequests:
    """The requests of one job queue. `request_claims` sends one. `attempts`: those that are under way, by claim id."""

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
        self._store = store
        self._links = links
        self._request_claims = request_claims
        self._attempts = attempts
        self._wall_clock = wall_clock
        self._monotonic_clock = monotonic_clock
        self._requests: dict[RequestKey, _SharedRequest] = {}
        self._grants: dict[str, PendingGrant] = {}
        """The open grants, by claim id."""
        self._kinds: dict[str, JobKindFaults] = {}
        """The kinds that have a request or an open grant, or that still leave a node out."""
        self._jobs: dict[int, _JobHistory] = {}
        """The jobs that have a history. The store lists each of them apart from the others of its kind."""
        self._turns = itertools.count(1)
        self._prune_at = monotonic_clock() + _PRUNE_SECONDS
        """The time at which the records of finished jobs are next dropped."""
        self.disk_problem: str = ""
        """The error of the store's last write, to show to the user. The dispatcher clears it after a write succeeds."""
        self.remote_dependency_reasons: Mapping[int, str] = {}
        """By job, the text about the job of another node that it waits for. The dispatcher sets it."""

    @property
    def is_requesting_claims(self) -> bool:
        return bool(self._kinds)

    def reconcile(self) -> None:
        """Makes the requests match the tasks that may start."""
        now = self._monotonic_clock()
        wishes = self._desired_requests(now)
        for key in self._requests.keys() - wishes.keys():
            self._requests.pop(key).withdraw()
        for key, wish in wishes.items():
            if key not in self._requests:
                self._requests[key] = _SharedRequest(key, self._monotonic_submit_time(wish.job, now))
        self._put_new_jobs_first(wishes, now)
        for key, wish in wishes.items():
            self._send_request_if_due(self._requests[key], wish, now)
        self._prune_histories(now)

    def _monotonic_submit_time(self, job: sqlite3.Row, now: float) -> float:
        """Returns the time of a job's submission by the steady clock."""
        return now - max(0.0, self._wall_clock() - job["submitted_at"])

    def _job_history(self, job: int) -> _JobHistory:
        """Returns a job's record, and creates it if the job has none."""
        return self._jobs.setdefault(job, _JobHistory())

    def _desired_requests(self, now: float) -> dict[RequestKey, _DesiredRequest]:
        """Returns the requests that should be waiting, in the order of their turns. Each names its first job."""
        rows = self._store.ready_jobs(ungrouped=self._jobs)
        kinds = set(itertools.islice(dict.fromkeys(row["kind"] for row in rows), MAX_KINDS))
        wishes: dict[RequestKey, _DesiredRequest] = {}
        for row in sorted((row for row in rows if row["kind"] in kinds), key=self._turn_order_key):
            has_failed = row["id"] in self._jobs and self._jobs[row["id"]].faults.has_failed
            job_avoids = frozenset(self._nodes_avoided_by_job(row["id"], now))
            if not has_failed and (earlier := wishes.get((row["kind"], job_avoids))) is not None:
                earlier.tasks += row["tasks"]  # they all wait behind an earlier job, so none need be read
                continue
            rest = row["tasks"]
            for task, task_avoids in self._next_tasks(row["id"]):
                key = (row["kind"], job_avoids | task_avoids)
                if key not in wishes and len(wishes) < _MAX_REQUESTS:
                    has_started, _ = self._turn_order_key(row)
                    wishes[key] = _DesiredRequest(
                        row, task, is_new=not has_started, spares_retry=not task_avoids <= job_avoids
                    )
                if key in wishes:
                    wishes[key].tasks += 1 if task_avoids else max(1, rest)  # a retry stands only for itself
                rest -= 1
        return wishes

    def _turn_order_key(self, job: sqlite3.Row) -> tuple[bool, int]:
        """Returns whether a job has started a task, and when its last turn was. The smaller pair goes first."""
        turn = self._jobs[job["id"]].turn if job["id"] in self._jobs else 0
        return bool(turn or job["has_started"]), turn

    def _next_tasks(self, job: int) -> Iterator[tuple[int, frozenset[str]]]:
        """Yields a job's next task, with the nodes that only this task avoids.

        If there are any, the first task that has never run follows, because it can use those nodes.
        """
        first = self._store.first_task(job, WAITING)
        task_avoids = frozenset(nodes_where_task_failed(first))
        if task_avoids:
            faults = self._job_history(job).faults
            faults.has_failed = True
            if first["number"] in faults.unrestricted_retries:
                task_avoids = frozenset[str]()
        yield first["number"], task_avoids
        if task_avoids and (untried := self._store.first_untried_task(job)) is not None:
            yield untried["number"], frozenset()

    def _nodes_avoided_by_job(self, job: int, now: float) -> dict[str, str]:
        if job not in self._jobs:
            return {}
        busy = (node_id for each in self._attempts.values() if each.job == job for node_id in each.node_ids)
        return self._jobs[job].faults.avoided_nodes(now, busy)

    def _put_new_jobs_first(self, wishes: Mapping[RequestKey, _DesiredRequest], now: float) -> None:
        """Sets the ages so that the nodes serve the requests in turn. No request becomes older than the oldest."""
        new = [(self._requests[key], wish) for key, wish in wishes.items() if wish.is_new]
        if not new or len(wishes) == 1:
            return
        # A request that now names a new job is at least as old as that job.
        for request, wish in new:
            # A second of tolerance, because the two clocks are not read at the same instant.
            if (submitted := self._monotonic_submit_time(wish.job, now)) < request.since - 1:
                request.since = submitted
        # A started job that would come before any new job gives its age to the first new job, and goes last.
        youngest = max(request.since for request, _ in new)
        first, _ = new[0]
        for key, wish in wishes.items():
            if not wish.is_new and (request := self._requests[key]).since < youngest:
                first.since = min(first.since, request.since)
                request.since = now

    def _send_request_if_due(self, request: _SharedRequest, wish: _DesiredRequest, now: float) -> None:
        """Sends the request, unless the same is waiting already, or was refused a moment ago."""
        if self._cancel_if_start_lock_released(request, wish.job["id"]):
            return
        job = wish.job
        kind = self._kinds.setdefault(request.kind, JobKindFaults())
        kind.record_waiting(now)
        wanted = _RequestContent(
            job=job["id"],
            task=wish.task,
            avoid=sorted({*request.key[1], *kind.backoff.active_faults(now), *self._links.link_errors()}),
            tasks=wish.tasks,
            since=request.since,
            heeds_peaks=bool(job["name"]) and kind.uses_peak_memory(now),
            spares_retry=wish.spares_retry,
        )
        if request.must_send(wanted, now):
            self._send_request(request, wanted, job, now)

    def _send_request(self, request: _SharedRequest, wanted: _RequestContent, job: sqlite3.Row, now: float) -> None:
        """Withdraws the request, and asks anew with the age that it has."""
        request.withdraw()
        try:
            batch = self._store.load_batch(wanted.job)
        except BadFrame as error:
            self.end_waiting_tasks(JobId(job=wanted.job), FAILED, f"its definition cannot be read: {error.message}")
            return
        request.start_lock = batch.tie
        if self._cancel_if_start_lock_released(request, wanted.job):
            return
        # The claim's id ends with the queue's id, because a job's number does not identify its queue.
        args = reserve_arguments(
            batch.spec, new_secret()[:8] + self._store.queue_id, [*wanted.avoid], is_submitted=True
        )
        shown = JobId(job=wanted.job, task=wanted.task if job["is_array"] else None)
        args |= wait_arguments(math.inf, now - request.since if now > request.since + _MOMENT_SECONDS else 0.0)
        args |= {"job": str(shown), "tasks": wanted.tasks, "adopt_s": _ADOPT_SECONDS}
        if job["name"] and not wanted.heeds_peaks:
            args |= IGNORE_PEAK_MEMORY
        has_one_claim = not job["is_array"] and args.get("copies", 1) == 1
        if batch.tie and has_one_claim:
            write_claim_note(batch.tie, args["claim_id"], batch.spec.terms.publish)
        request.waiter = self._request_claims(args)
        request.asked = wanted
        request.args = args
        request.asked_at = now
        request.paused_until = -math.inf

    def _cancel_if_start_lock_released(self, request: _SharedRequest, job: int) -> bool:
        """Cancels a supervisor's start that has no claim yet, if it was withdrawn or its supervisor has ended."""
        if not request.start_lock or not is_lock_file_released(request.start_lock):
            return False
        request.withdraw()
        self.end_waiting_tasks(JobId(job=job), CANCELLED, "its supervisor has withdrawn it, or has ended")
        return True

    def _prune_histories(self, now: float) -> None:
        """Drops the records of the kinds that are not needed any more, and of the jobs that are over."""
        in_use = {request.kind for request in self._requests.values()} | {each.key[0] for each in self._grants.values()}
        for name in self._kinds.keys() - in_use:
            if not self._kinds[name].backoff.active_faults(now):
                del self._kinds[name]
        if now >= self._prune_at and self._jobs:
            self._prune_at = now + _PRUNE_SECONDS
            self._jobs = {job: self._jobs[job] for job in self._store.unfinished_job_ids() if job in self._jobs}

    def tick(self) -> None:
        """Lets a retry go anywhere if the other nodes that fit are all down or cordoned."""
        for request in self._requests.values():
            if (
                request.asked.spares_retry
                and request.waiter is not None
                and request.waiter.are_all_fitting_nodes_unavailable
            ):
                self._allow_retry_on_any_node(request.asked)

    def _allow_retry_on_any_node(self, asked: _RequestContent) -> None:
        self._job_history(asked.job).faults.unrestricted_retries.add(asked.task)

    def clear_node_faults(self, kind: str, job: int | None = None) -> None:
        """Forgets the faults of nodes for a kind, and for a retried `job`. The user may have fixed them."""
        if kind in self._kinds:
            self._kinds[kind].backoff.clear_missing_file_faults()
        if job in self._jobs:
            self._jobs[job].faults.clear_node_faults()

    def _request_of_waiter(self, waiter: ClaimWaiter) -> _SharedRequest | None:
        return next((request for request in self._requests.values() if request.waiter is waiter), None)

    def handle_refusal(self, waiter: ClaimWaiter, refusal: ClaimsRefused) -> None:
        """Pauses a request, and drops one reason to avoid nodes if that may be what stands in its way.

        Only a cancellation or missing files end a job, because absent nodes and a stopped agent may come back.
        """
        if (request := self._request_of_waiter(waiter)) is None:
            return
        asked = request.asked
        kind = self._kinds[request.kind]
        request.withdraw()
        request.refusal = refusal.reason
        request.paused_until = self._monotonic_clock() + _PAUSE_SECONDS
        if refusal.verdict == CANCELLED:
            self.end_waiting_tasks(JobId(job=asked.job), CANCELLED, "its request in line was cancelled")
        elif not refusal.verdict:  # an error, and no placement: the agent may have forgotten an avoided node
            kind.backoff = NodeBackoff()
            if asked.job in self._jobs:
                self._jobs[asked.job].faults.wrong_arch_nodes.clear()
        elif asked.spares_retry:
            self._allow_retry_on_any_node(asked)
        elif refusal.verdict == "infeasible":
            self._handle_infeasible_request(request, kind)

    def _handle_infeasible_request(self, request: _SharedRequest, kind: JobKindFaults) -> None:
        """Gives up one reason to avoid nodes at each refusal, and last finds out if the job's files are nowhere.

        First go the *peaks*, which rule out nodes with less free memory than earlier runs took. Then come the *foreign*
        nodes, whose processor could not run the job's program.
        """
        asked = request.asked
        record = self._jobs.get(asked.job)
        if asked.heeds_peaks:
            kind.ignore_peak_memory()
        elif record is not None and record.faults.wrong_arch_nodes:
            record.faults.handle_infeasible_request(kind, asked.avoid, request.asked_at)
        else:
            names_node = "node" in request.args
            why = kind.handle_infeasible_request(
                asked.job, asked.avoid, request.asked_at, self._monotonic_clock(), names_node=names_node
            )
            if why is not None:
                self.end_waiting_tasks(JobId(job=asked.job), FAILED, why)

    def should_skip_wrong_arch(self, grant: PendingGrant) -> bool:
        """Returns True if a node that cannot run the program should hand the task back, instead of failing it."""
        if "node" in grant.args:
            return False
        return grant.job not in self._jobs or self._jobs[grant.job].faults.skips_wrong_arch

    def end_waiting_tasks(self, target: JobId, state: str, reason: str) -> None:
        """Ends the waiting tasks that an id means. If the disk refuses that, the cause will come up again."""
        try:
            self._store.end_waiting_tasks(target, state, reason, self._wall_clock())
        except StoreUnwritable as error:
            self.disk_problem = error.message

    def accept_grant(self, waiter: ClaimWaiter) -> PendingGrant | None:
        """Returns None if the request was withdrawn meanwhile.

        Any other grant ends with `mark_grant_used` or `release_unused_grant`.
        """
        if (request := self._request_of_waiter(waiter)) is None or self._cancel_if_start_lock_released(
            request, request.asked.job
        ):
            return None
        now = self._monotonic_clock()
        is_array = "_" in request.args["job"]  # as in 7_0
        record = self._job_history(request.asked.job) if is_array else self._jobs.get(request.asked.job)
        last_turn = 0
        if record is not None:
            record.faults.unrestricted_retries.discard(request.asked.task)
            last_turn = record.turn
            record.turn = next(self._turns)
        grant = PendingGrant(request, waiter, last_turn)
        self._grants[request.args["claim_id"]] = grant
        request.waiter = None  # the grant has it now, and it stays open to hold the claims
        request.refusal = ""
        request.since = now
        self._kinds[request.kind].record_grant(now)
        return grant

    def mark_grant_used(self, attempt: TaskAttempt) -> None:
        """Notes that the keepers of an attempt hold its claims, and start."""
        grant = self._grants.pop(attempt.claim_id)
        if attempt.job in self._jobs:
            self._jobs[attempt.job].false_starts = 0
            self._jobs[attempt.job].faults.started_on.update(attempt.node_ids)
        self._kinds[grant.key[0]].backoff.clear_faults(attempt.node_ids)
        grant.waiter.close()

    def release_unused_grant(self, claim_id: str, *, must_pause: bool = False) -> None:
        """Gives a grant back, if it is still open. Its job keeps its turn and its age."""
        if (grant := self._grants.pop(claim_id, None)) is None:
            return
        grant.waiter.close()
        if grant.job in self._jobs:
            self._jobs[grant.job].turn = grant.turn
        if (request := self._requests.get(grant.key)) is not None:
            request.since = min(request.since, grant.since)
            if must_pause:
                request.paused_until = self._monotonic_clock() + 5 * _PAUSE_SECONDS

    def record_start_failure(self, attempt: TaskAttempt, rank: int, end: CopyEnded) -> None:
        """Leaves a node out. Files that are missing for a job that was just submitted are most likely a mistake."""
        job = self._store.job_row(JobId(job=attempt.job))
        if end.is_foreign:  # only this job avoids the node, because other jobs of the kind run other programs
            self._job_history(attempt.job).faults.wrong_arch_nodes[attempt.node_ids[rank]] = end.error_message
            return
        may_come_back = self._store.has_run(attempt.job) or self._wall_clock() > job["submitted_at"] + _AWAY_SECONDS
        patience = _AWAY_SECONDS if may_come_back else 0.0
        kind = self._kinds.setdefault(job["kind"], JobKindFaults())
        kind.record_start_failure(attempt, rank, end, self._monotonic_clock(), patience)

    def record_attempt_end(self, attempt: TaskAttempt) -> None:
        """Notes the end of an attempt, whether or not it has started."""
        end = attempt.verdict
        is_false_start = (
            attempt.task_state == WAITING and end is not None and end.problem is not None and not end.lacks_files
        )
        if is_false_start:
            record = self._job_history(attempt.job)
            record.false_starts += 1
            if record.false_starts >= _FALSE_STARTS:
                record.turn = next(self._turns)
        if attempt.job in self._jobs:
            self._jobs[attempt.job].faults.record_attempt_end(attempt, self._monotonic_clock())

    def waiting_reason(self, job: sqlite3.Row) -> str:
        """Says what the next task of a job waits for."""
        if needed := self._store.unmet_dependencies(job["id"]):
            return f"waiting for job {', '.join(map(str, needed))}"
        if self._store.jobs_with_remote_dependencies(job["id"]):
            return self.remote_dependency_reasons.get(job["id"], "waiting for a job of another node")
        now = self._monotonic_clock()
        failing = self._nodes_avoided_by_job(job["id"], now)
        if 0 < job["max_running"] <= job["starting"] + job["running"]:
            return "; ".join((f"at most {job['max_running']} of its tasks may run at a time", *failing.values()))
        if (kind := self._kinds.get(job["kind"])) is None:
            return f"waiting behind {MAX_KINDS} other kinds of your jobs"
        faults = [*failing.values(), *(each.reason for each in kind.backoff.active_faults(now).values())]
        request = self._request_for_job(job, frozenset(failing))
        ruled_out = frozenset[str]() if request is None else request.unusable_avoided_nodes
        faults += (problem for node_id, problem in self._links.link_errors().items() if node_id not in ruled_out)
        if len(faults) > 2:
            faults[2:] = [f"and {len(faults) - 2} more nodes are left out"]
        text = request.waiter.waiting_text if request and request.waiter else ""
        if request and request.waiter and request.waiter.start_forecast:
            text = (
                request.waiter.start_forecast if request.asked.job == job["id"] else f"behind job {request.asked.job}"
            )
            # Unlike the agent's full text, a prospect does not say why free capacity is of no use to the job.
            if rules := among_copies(request.args.get("options", {})):
                text += f" (with {rules_text(rules)})"
        if not (text or faults):
            text = (request and request.refusal) or "waiting for its turn"
        return "; ".join(filter(None, (self.disk_problem, text, *faults)))

    def next_start_estimate(self, job: int) -> tuple[int, float | None] | None:
        """Returns the task of a job that stands in line, with the seconds within which it starts if they are known."""
        for request in self._requests.values():
            if request.asked.job == job and request.waiter is not None and request.waiter.start_forecast:
                return request.asked.task, request.waiter.starts_within_s
        return None

    def _request_for_job(self, job: sqlite3.Row, avoided: frozenset[str]) -> _SharedRequest | None:
        """Returns the request that names a job, or else the one behind which it waits."""
        own = (request for request in self._requests.values() if request.asked.job == job["id"])
        return next(own, self._requests.get((job["kind"], avoided)))
