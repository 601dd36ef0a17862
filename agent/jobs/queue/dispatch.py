"""`Dispatcher`: keeps one request in line for each kind of job, and takes each granted task to its end.

It has no thread, socket or clock of its own: waiters, links and the time come from its caller. The store changes first,
and the memory after it, so a full disk leaves both as they were.
"""

from __future__ import annotations

import math

from ...client.models.engine_jobs import job_notes, job_variables
from ...errors import TryAgain
from ..agent_client import ANY_PEAK, job_request, new_secret, waiting
from ..detached.orders import CopyNews, EndKeeper, FollowCopy, ForgetCopy, PrepareCopy, StartKeeper
from ..job import as_bytes, portable
from ..left_out import LeftOut
from ..messages import CANCELLED, LOST, CopyEnded, CopyStarted, failed
from ..values import Plain
from .attempt import TaskAttempt
from .batch import FAILED, WAITING, JobId
from .database import StoreUnwritable

TYPE_CHECKING = False
if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Mapping, Sequence
    from typing import Any

    from .links import RunnerLinks
    from .store import JobStore
    from .waiters import ClaimsRefused, QueueWaiter

# Limit of requests in line. Each is a thread and a connection. Younger kinds wait for their turn in the queue.
MAX_KINDS = 64
# Seconds until a refused request is made again, and between two changes of the number of tasks that a request shows.
_PAUSE_SECONDS = 2.0
# Seconds for which claims are held for an attempt whose keepers do not adopt them: a login, and an adoption.
_ADOPT_SECONDS = 60.0
# Seconds without a grant after which a kind no longer heeds the peak memory of earlier runs. One task that has filled a
# node's memory would keep the rest of its sweep from that node for a week.
_PEAK_SECONDS = 300.0


class _NextTask(Plain):
    """What a request is for. `tasks`: how many wait behind it, with itself."""

    job: int
    task: int
    avoid: Sequence[str]
    tasks: int
    heeds_peaks: bool = False


class _KindInLine:
    """One kind of job: its request, if it has one, and the nodes on which it could not start."""

    def __init__(self) -> None:
        self.waiter: QueueWaiter | None = None
        self.asked = _NextTask(job=0, task=0, avoid=(), tasks=0)
        self.args: Mapping[str, Any] = {}
        self.asked_at = self.paused_until = -math.inf
        self.keeps_place = True
        """The next request takes over the age of its job. That after a grant has a turn of its own."""
        self.peaks_until = math.inf
        """The time from which earlier peaks exclude no node. Only a grant before it puts it off."""
        self.refusal = ""
        self.left_out = LeftOut()

    def withdraw(self) -> None:
        if self.waiter is not None:
            self.waiter.close()
        self.waiter = None


class _Preparation:
    """An attempt that was not told to start yet, so that nothing of it can have run. `unsent`: orders by rank."""

    def __init__(self, kind: _KindInLine, waiter: QueueWaiter, orders: Sequence[PrepareCopy]) -> None:
        self.kind, self.waiter = kind, waiter
        self.unsent = dict(enumerate(orders))
        self.ports: dict[int, int] = {}


class Dispatcher:
    """`ask` puts a request into the line. `clock` is the wall clock. `finished` hears of each attempt's end."""

    def __init__(
        self,
        store: JobStore,
        links: RunnerLinks,
        ask: Callable[[Mapping[str, Any]], QueueWaiter],
        clock: Callable[[], float],
        finished: Callable[[TaskAttempt], None] = lambda _: None,
    ) -> None:
        self._store, self._links, self._ask, self._clock, self._finished = store, links, ask, clock, finished
        self._kinds: dict[str, _KindInLine] = {}
        self._preparing: dict[str, _Preparation] = {}
        self._unstored: dict[str, CopyNews] = {}
        self.attempts: dict[str, TaskAttempt] = {attempt.claim_id: attempt for attempt in store.attempts()}
        self.disk_problem: str = ""
        self._unheard = {
            (each.node_ids[rank], each.key(rank)) for each in self.attempts.values() for rank in each.open_ranks
        }
        for attempt in self.attempts.values():
            for rank in attempt.open_ranks:
                links.want(attempt.node_ids[rank], attempt.nodes[rank])

    @property
    def is_asking(self) -> bool:
        return bool(self._kinds)

    @property
    def is_catching_up(self) -> bool:
        """True until each node has said what became of the attempts that an earlier queue started, or is silent."""
        return any(not self._links.problem(node_id) for node_id, _ in self._unheard)

    def plan(self) -> None:
        """Makes the requests in line match the tasks that may start."""
        now, ready = self._clock(), self._store.ready_kinds(MAX_KINDS)
        for row in ready:
            self._plan_kind(self._kinds.setdefault(row["kind"], _KindInLine()), row, now)
        preparing = [preparation.kind for preparation in self._preparing.values()]
        for name in self._kinds.keys() - {row["kind"] for row in ready}:
            self._kinds[name].withdraw()
            if self._kinds[name] not in preparing and not self._kinds[name].left_out.at(now):
                del self._kinds[name]

    def _plan_kind(self, kind: _KindInLine, job: sqlite3.Row, now: float) -> None:
        avoid = sorted({*kind.left_out.at(now), *self._links.problems()})
        kind.peaks_until = min(kind.peaks_until, now + _PEAK_SECONDS)
        wanted = _NextTask(
            job=job["id"],
            task=self._store.first(job["id"], WAITING)["number"],
            avoid=avoid,
            tasks=job["tasks"],
            heeds_peaks=bool(job["name"]) and now < kind.peaks_until,
        )
        is_same = wanted.but(tasks=0) == kind.asked.but(tasks=0)
        if kind.waiter is None and is_same and now < kind.paused_until:
            return
        if kind.waiter is not None and is_same and (wanted == kind.asked or now < kind.asked_at + _PAUSE_SECONDS):
            return
        # Half of the id is the queue's, because two queues both have a job 1.
        args = job_request(self._store.batch(wanted.job).spec, new_secret()[:8] + self._store.queue_id, avoid)
        shown = JobId(job=wanted.job, task=wanted.task if job["is_array"] else None)
        args |= waiting(math.inf, max(0.0, now - job["submitted_at"]) * kind.keeps_place)
        args |= {"job": str(shown), "tasks": wanted.tasks, "adopt_s": _ADOPT_SECONDS}
        args |= ANY_PEAK if job["name"] and not wanted.heeds_peaks else {}
        kind.withdraw()
        kind.waiter, kind.asked, kind.args, kind.asked_at, kind.keeps_place = self._ask(args), wanted, args, now, True
        kind.paused_until = -math.inf

    def start_afresh(self, kind: str) -> None:
        """Forgets the faults of nodes for a kind. The user who submits or retries may have mended them."""
        if (known := self._kinds.get(kind)) is not None:
            for node_id, fault in known.left_out.at(self._clock()).items():
                if fault.lacks_files:
                    known.left_out.forget(node_id)

    def _kind_of(self, waiter: object) -> _KindInLine | None:
        return next((kind for kind in self._kinds.values() if kind.waiter is waiter), None)

    def refused(self, waiter: QueueWaiter, refusal: ClaimsRefused) -> None:
        """Only missing files end a job. Nodes that are away, and an agent that is, may come back."""
        if (kind := self._kind_of(waiter)) is None:
            return
        now = self._clock()
        kind.withdraw()
        kind.refusal, kind.paused_until = refusal.reason, now + _PAUSE_SECONDS
        faults = kind.left_out.at(now)
        lacking = {node_id for node_id, fault in faults.items() if fault.lacks_files}
        try:
            if refusal.verdict == CANCELLED:
                self._store.give_up(kind.asked.job, CANCELLED, "its place in line was cancelled", now)
            elif refusal.verdict == "infeasible" and kind.asked.heeds_peaks:
                kind.peaks_until = -math.inf
            elif refusal.verdict == "infeasible" and lacking and self._are_all_that_fit(kind, lacking):
                self._store.give_up(kind.asked.job, FAILED, "; ".join(faults[each].reason for each in lacking), now)
                kind.left_out = LeftOut()
            elif not refusal.verdict:  # the agent may have forgotten a node that is avoided
                kind.left_out = LeftOut()
        except StoreUnwritable as error:
            self.disk_problem = error.message

    def _are_all_that_fit(self, kind: _KindInLine, lacking: set[str]) -> bool:
        """A node that is left out for another fault might have the files, unless the job names its node."""
        return lacking <= set(kind.asked.avoid) and (lacking == set(kind.asked.avoid) or "node" in kind.args)

    def granted(self, waiter: QueueWaiter, answer: Mapping[str, Any]) -> None:
        if (kind := self._kind_of(waiter)) is None:
            return
        claims, asked = answer["claims"], kind.asked
        kind.waiter, kind.refusal, kind.keeps_place = None, "", False
        if self._clock() < kind.peaks_until:
            kind.peaks_until = math.inf
        attempt = TaskAttempt(
            claim_id=kind.args["claim_id"],
            job=asked.job,
            task=asked.task,
            node_ids=[claim["node_id"] for claim in claims],
            nodes=[claim["name"] for claim in claims],
            logs=[b""] * len(claims),
            open_ranks=list(range(len(claims))),
            memory_mb=claims[0]["memory_mb"],
            gpu_memory_mb=claims[0]["gpu_memory_mb"],
        )
        preparation = _Preparation(kind, waiter, self._orders(attempt, answer, kind.args["handover"]))
        self._send_unsent(attempt, preparation)  # the keepers get ready while the disk works
        try:
            self._store.begin(attempt)
        except StoreUnwritable as error:
            self.disk_problem, kind.paused_until = error.message, self._clock() + 5 * _PAUSE_SECONDS
            self._tell_to_end(attempt)
            waiter.close()
            return
        self.attempts[attempt.claim_id], self._preparing[attempt.claim_id], self.disk_problem = attempt, preparation, ""

    def _orders(self, attempt: TaskAttempt, answer: Mapping[str, Any], handover: str) -> list[PrepareCopy]:
        batch, claims = self._store.batch(attempt.job), answer["claims"]
        (task,) = self._store.tasks(JobId(job=attempt.job, task=attempt.task), 1)
        number = task["attempt"] + 1
        spec, named = batch.task_spec(attempt.job, attempt.task, task["line"], number)
        shown = JobId(job=attempt.job, task=attempt.task if batch.is_array else None)
        orders: list[PrepareCopy] = []
        for rank, claim in enumerate(claims):
            launch, is_local = spec.launch(claims, rank, handover), claim["node_id"] == claim["holder"]
            fields = {"job": attempt.job, "task": attempt.task, "rank": rank, "attempt": number}
            fields |= {"name": spec.name or "job", "node": claim["name"]}
            notes = [f"attempt {number} on {claim['name']}"] * (number > 1) + job_notes(answer)
            default = f"{shown}{f'.{rank}' if len(claims) > 1 else ''}.log".encode()
            order = PrepareCopy(
                key=attempt.key(rank),
                launch=launch.but(assigned={**launch.assigned, **named, **as_bytes(job_variables(answer))}),
                terms=spec.terms,
                variables=spec.variables if is_local else portable(spec.variables),
                is_local=is_local,
                log=batch.log_path(batch.log, fields) if batch.log else default,
                error_log=batch.error_log and batch.log_path(batch.error_log, fields),
                heading="".join(f"shoal: {note}\n" for note in notes),
                script=batch.script,
                script_at=batch.script_at,
            )
            orders.append(order)
        return orders

    def _send_unsent(self, attempt: TaskAttempt, preparation: _Preparation) -> None:
        for rank, order in list(preparation.unsent.items()):
            self._links.want(attempt.node_ids[rank], attempt.nodes[rank], patience=0.0)
            if self._links.send(attempt.node_ids[rank], order):
                del preparation.unsent[rank]

    def _on(self, node_id: str) -> list[tuple[TaskAttempt, int]]:
        return [
            (each, rank)
            for each in self.attempts.values()
            for rank in each.open_ranks
            if each.node_ids[rank] == node_id
        ]

    def link_opened(self, node_id: str) -> None:
        for attempt, rank in self._on(node_id):
            preparation = self._preparing.get(attempt.claim_id)
            if preparation is not None and rank in preparation.unsent:
                self._send_unsent(attempt, preparation)
                continue
            self._links.send(node_id, FollowCopy(key=attempt.key(rank)))
            if attempt.must_end:
                self._links.send(node_id, EndKeeper(key=attempt.key(rank)))

    def link_ended(self, node_id: str, *, is_forgotten: bool = False) -> None:
        """A copy that was not told to start never will. Of any other, only its node knows."""
        for attempt, rank in self._on(node_id):
            if attempt.claim_id in self._preparing:
                self.heard(node_id, CopyNews(key=attempt.key(rank), ended=CopyEnded(code=0)))
            elif is_forgotten:
                lost = failed(TryAgain(f"its node {attempt.nodes[rank]} was forgotten")).but(cause=LOST)
                self.heard(node_id, CopyNews(key=attempt.key(rank), started=CopyStarted(at=0.0), ended=lost))

    def heard(self, node_id: str, news: CopyNews) -> None:
        self._unheard.discard((node_id, news.key))
        claim_id, _, digits = news.key.rpartition(".")
        if (attempt := self.attempts.get(claim_id)) is None or int(digits) not in attempt.open_ranks:
            self._links.send(node_id, ForgetCopy(key=news.key) if news.ended else EndKeeper(key=news.key))
            return
        rank, preparation = int(digits), self._preparing.get(claim_id)
        if preparation is not None and news.ready is not None and news.ended is None:
            self._get_ready(attempt, preparation, rank, news)
        if (changed := attempt.after(rank, news)) != attempt:
            self._change(changed if attempt.started_at else self._with_possible_start(changed), rank, news)

    def _with_possible_start(self, attempt: TaskAttempt) -> TaskAttempt:
        """Replaces a start that shows its node's clock to be wrong. By a slow clock, the job would soon be removed."""
        if attempt.started_at is None or not self._store.is_current(attempt):
            return attempt
        now = self._clock()
        if self._store.job(JobId(job=attempt.job))["submitted_at"] <= attempt.started_at <= now:
            return attempt
        return attempt.but(started_at=now - attempt.wall_ms / 1000)

    def _get_ready(self, attempt: TaskAttempt, preparation: _Preparation, rank: int, news: CopyNews) -> None:
        preparation.ports[rank] = news.ready.master_port if news.ready else 0
        # An end that the disk has refused would later send the task back to waiting, while it runs.
        is_given_up = attempt.must_end or any(attempt.key(each) in self._unstored for each in attempt.open_ranks)
        if len(preparation.ports) == len(attempt.nodes) and not is_given_up:
            del self._preparing[attempt.claim_id]
            for each, node_id in enumerate(attempt.node_ids):
                self._links.send(node_id, StartKeeper(key=attempt.key(each), master_port=preparation.ports[0]))
                preparation.kind.left_out.forget(node_id)
            preparation.waiter.close()

    def _change(self, attempt: TaskAttempt, rank: int, news: CopyNews) -> None:
        try:
            self._store.update(attempt, self._clock())
        except StoreUnwritable as error:  # the node keeps the news too
            self.disk_problem, self._unstored[news.key] = error.message, news
            return
        self.disk_problem = ""
        self._unstored.pop(news.key, None)
        self.attempts[attempt.claim_id] = attempt
        if news.ended is None:
            return
        self._links.send(attempt.node_ids[rank], ForgetCopy(key=news.key))
        if news.ended.problem is not None and not attempt.logs[rank]:
            self._leave_out(attempt, rank, news.ended)
        if not attempt.open_ranks:
            del self.attempts[attempt.claim_id]
            if (preparation := self._preparing.pop(attempt.claim_id, None)) is not None:
                preparation.waiter.close()
                preparation.kind.keeps_place = True
            self._finished(attempt)
        elif attempt.must_end:
            self._tell_to_end(attempt)

    def _leave_out(self, attempt: TaskAttempt, rank: int, end: CopyEnded) -> None:
        kind = self._kinds.setdefault(self._store.job(JobId(job=attempt.job))["kind"], _KindInLine())
        now = self._clock()
        kind.left_out.add(attempt.node_ids[rank], attempt.nodes[rank], end.text, now, lacks_files=end.lacks_files)

    def _tell_to_end(self, attempt: TaskAttempt) -> None:
        preparation = self._preparing.get(attempt.claim_id)
        for rank in attempt.open_ranks:
            if preparation is not None and preparation.unsent.pop(rank, None) is not None:
                self.heard(attempt.node_ids[rank], CopyNews(key=attempt.key(rank), ended=CopyEnded(code=0)))
            else:
                self._links.send(attempt.node_ids[rank], EndKeeper(key=attempt.key(rank)))

    def tick(self) -> None:
        """Stores what a full disk has refused, gives up the starts on silent nodes, and plans."""
        for key, news in list(self._unstored.items()):
            del self._unstored[key]
            if (attempt := self.attempts.get(key.rpartition(".")[0])) is not None:
                self.heard(attempt.node_ids[int(key.rpartition(".")[2])], news)
        for node_id in self._links.problems() if self._preparing else ():
            if not self._links.is_opening(node_id):
                self.link_ended(node_id)
        self.plan()

    def silence(self, attempt: TaskAttempt) -> str:
        """Says why the state of an attempt is unknown; "" if it is known."""
        problems = (self._links.problem(attempt.node_ids[rank]) for rank in attempt.open_ranks)
        return "" if attempt.claim_id in self._preparing else next(filter(None, problems), "")

    def cancel(self, target: JobId) -> tuple[int, list[TaskAttempt]]:
        """Returns the number of tasks that are cancelled, and the attempts among them whose nodes are silent."""
        meant = [each for each in self.attempts.values() if each.job == target.job and target.task in (None, each.task)]
        active = [each for each in meant if self._store.is_current(each)]
        unknown = [each for each in active if self.silence(each)]
        try:
            count = self._store.cancel(target, active, unknown, self._clock())
        except StoreUnwritable as error:
            if not active:
                raise
            for attempt in active:  # they may be what fills the disk
                self._tell_to_end(attempt)
            raise TryAgain(f"{error.message}; so only running tasks are cancelled", hint=error.hint) from None
        for attempt in active:
            self.attempts[attempt.claim_id] = attempt.but(is_cancelled=True)
            self._tell_to_end(attempt)
        return count + len(active), unknown

    def why_waiting(self, job: sqlite3.Row) -> str:
        """Says what the next task of a job waits for."""
        if needed := self._store.needed_by(job["id"]):
            return f"waiting for job {', '.join(map(str, needed))}"
        if 0 < job["max_running"] <= job["starting"] + job["running"]:
            return f"at most {job['max_running']} of its tasks may run at a time"
        if (kind := self._kinds.get(job["kind"])) is None:
            return f"waiting behind {MAX_KINDS} other kinds of your jobs"
        faults = [
            *(fault.reason for fault in kind.left_out.at(self._clock()).values()),
            *self._links.problems().values(),
        ]
        text = (kind.waiter.text if kind.waiter else "") or ("" if faults else kind.refusal or "waiting for its turn")
        more = [f"and {len(faults) - 2} more nodes are left out"] * (len(faults) > 2)
        return "; ".join(filter(None, (self.disk_problem, text, *faults[:2], *more)))
