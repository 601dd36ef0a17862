"""Extends the simulated cluster of `sim_line` by evictions, partitions, and nodes of 0.19.0.

A *task* is a piece of work, and each of its attempts is a `Job`. An evicted attempt exits after `EXIT_SECONDS` without
having saved anything, and its task then waits again.
"""

import math
from typing import NamedTuple

import attrs
from shoal.agent.node.claims.accounting import CapacitySettings
from shoal.agent.node.claims.preemption import SETTLE_SECONDS
from shoal.agent.node.claims.queue_messages import EvictionRank, summary_from_plain, ticket_status_from_plain
from shoal.placement.nodes.node_record import NodeState
from sim_line import TIMEOUT, Job, Lab, Node

EXIT_SECONDS = 30.0
# The seconds after which a node that is cut off is suspected.
SUSPICION_SECONDS = 5.0
# The number of fields that both messages of the wait queue have in 0.19.0.
OLD_FIELD_COUNT = 11


@attrs.define(eq=False)
class Task:
    """`job` describes the work, and is never run itself. `finished` has the time of each completed attempt."""

    job: Job
    attempts: list = attrs.field(factory=list)
    finished: list = attrs.field(factory=list)

    @property
    def waited(self):
        """The time from the submission to the start of the last attempt, which includes the lost attempts."""
        return self.attempts[-1].started - self.attempts[0].submitted


class Eviction(NamedTuple):
    at: float
    node: Node
    victim: Job
    rule: str
    waiter: object
    """The `QueueTicket` for which the victim was evicted."""

    @property
    def lost_gpu_s(self):
        return self.victim.gpus * self.victim.copies * (self.at + EXIT_SECONDS - self.victim.started)


class PreemptingNode(Node):
    """A node that can be cut off, or be of release 0.19.0, and that replans when a request may begin to evict."""

    def __init__(self, lab, number, *hardware):
        self.is_old = number in lab.old_nodes
        self.settings = CapacitySettings(guaranteed_gpus=0 if self.is_old else lab.guaranteed_gpus)
        self.last_heard_across_cut = {}
        self._replans_at = set()
        super().__init__(lab, number, *hardware)
        if self.is_old:
            self.record = self.gossiped = attrs.evolve(self.record, version="0.19.0")

    def records(self):
        return [self._as_seen_across_cut(record) for record in super().records()]

    def _as_seen_across_cut(self, record):
        if record.node_id not in self.last_heard_across_cut:
            return record
        last, suspected = self.last_heard_across_cut[record.node_id]
        return last if self.lab.now < self.lab.cut_at + SUSPICION_SECONDS else suspected

    def cut_off_from(self, others):
        self.last_heard_across_cut = {}
        known = {record.node_id: record for record in self.records()}
        for other in others:
            record = known[other.node_id]
            self.last_heard_across_cut[other.node_id] = record, attrs.evolve(record, state=NodeState.SUSPECT)

    def ticket(self, request, summary):
        is_old_call = self.is_old or self.lab.by_id[request.holder].is_old
        if is_old_call:
            summary = summary_from_plain(summary.to_plain()[:OLD_FIELD_COUNT], "summary")
        status = super().ticket(request, summary)
        if status is None:
            return None
        if status.cost.rank > EvictionRank.BEGUN and summary.reserves:
            self.replan_once_settled()
        return ticket_status_from_plain(status.to_plain()[:OLD_FIELD_COUNT], "status") if is_old_call else status

    def replan_once_settled(self):
        """Makes up for the periodic replanning, twice a second on a real node, which `Lab.slow` has slowed down."""
        due_at = math.ceil(2 * (self.lab.now + SETTLE_SECONDS)) / 2 + 0.001
        if due_at not in self._replans_at:
            self._replans_at.add(due_at)
            self.lab.after(due_at - self.lab.now, self.refresh)


class PreemptingLab(Lab):
    """`old_nodes` has the numbers of the nodes that run 0.19.0. `on_eviction` gets each `Eviction` as it begins."""

    node_class = PreemptingNode

    def __init__(self, gpus, seed=0, *, guaranteed_gpus=0, old_nodes=(), **options):
        self.guaranteed_gpus, self.old_nodes = guaranteed_gpus, old_nodes
        self.tasks, self.evictions, self.starts = [], [], []
        self.cut_at, self.on_eviction = -math.inf, lambda _eviction: None
        self.task_of, self.running, self.ended_at = {}, {}, {}
        super().__init__(gpus, seed, **options)
        self.stop = self._evict

    def add_task(self, job):
        self.tasks.append(task := Task(job))
        self._submit_attempt(task)
        return task

    def _submit_attempt(self, task):
        task.attempts.append(attempt := attrs.evolve(task.job, claims=[]))
        self.task_of[attempt] = task
        self.submit(attempt)

    def partition(self, side):
        """Cuts the nodes in `side` off from the others. An empty `side` heals the network."""
        self.cut_at = self.now
        for node in self.nodes:
            node.cut_off_from([other for other in self.nodes if (other in side) != (node in side)])

    def call(self, caller, owner, work, answered=None, failed=None):
        if owner.node_id not in caller.last_heard_across_cut:
            super().call(caller, owner, work, answered, failed)
        elif failed is not None:
            generation = caller.generation
            self.after(TIMEOUT, lambda: caller.generation == generation and failed())

    def start(self, job, claims):
        """Has a keeper take over each claim, as for a real job."""
        group = job.name if job.copies > 1 else ""
        for node, claim in claims:
            current = node.ledger.get(claim.claim_id)
            node.ledger.put(attrs.evolve(current, grace_s=EXIT_SECONDS, adopted_by=claim.uid, group=group))
            self.running[claim.claim_id] = job
            self.starts.append((self.now, node, job.user))
        super().start(job, claims)

    def is_running(self, job):
        """Returns True if the attempt has started, and has neither ended nor been evicted."""
        return bool(job.claims) and job.claims[0][1].claim_id in self.running

    def _stop_counting(self, job):
        for _, claim in job.claims:
            del self.running[claim.claim_id]

    def end(self, job):
        if self.is_running(job):
            self._stop_counting(job)
            self.ended_at[job] = self.now
            self.task_of[job].finished.append(self.now)
            super().end(job)

    def _evict(self, node, order):
        job = self.running.get(order.claim.claim_id)
        if job is None:  # Another copy of its group has been evicted.
            return
        self._stop_counting(job)
        eviction = Eviction(self.now, node, job, order.rule, node.line._plan.eviction[0])
        self.evictions.append(eviction)
        self.on_eviction(eviction)
        self.after(EXIT_SECONDS, self._requeue, job)

    def _requeue(self, job):
        super().end(job)
        for node, _ in job.claims:
            node.replan_once_settled()
        self._submit_attempt(self.task_of[job])
