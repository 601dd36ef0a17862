"""`Follower`: follows a supervisor's workers and starts, and judges if each has succeeded, failed or merely stopped.

It reports that outcome to the other parts of `reconciler`, and never starts or stops a worker. No I/O, and no clock.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...protocol.on_demand import EVICTED
from ...protocol.worker_labels import ADVICE, MISTAKE, REVISION
from .events import ActionOutbox, SupervisorEvent, named, setback
from .node_failures import FailureMemory
from .on_demand import Waker
from .roles import Role
from .rollout import Rollout
from .start_origins import Origins
from .starter import Starter
from .values import NO_SITE, Cause, NodeClosure, Revision, StartFailure, WorkersView
from .worker_sets import ObservedWorker, WorkerSets

if TYPE_CHECKING:
    from ...client.values import Worker

# Limit of the vanished workers that are remembered. A forgotten worker that returns is taken for a new one.
_VANISHED_WORKERS = 1024


@dataclass
class Follower:
    """`observed`: the workers of the last view, by node id and instance."""

    _role: Role
    _outbox: ActionOutbox
    _failures: FailureMemory
    _starter: Starter
    _rollout: Rollout
    _waker: Waker
    _start_seconds: float
    observed: dict[tuple[str, str], ObservedWorker] = field(default_factory=dict[tuple[str, str], ObservedWorker])
    _vanished: deque[object] = field(default_factory=lambda: deque(maxlen=_VANISHED_WORKERS))
    """The `_life_of` the workers that have left the view. Those behind a partition may return."""

    def sets(self, now: float) -> WorkerSets:
        return WorkerSets.of(self.observed.values(), self._role, self._start_seconds, now)

    def follow_workers(self, view: WorkersView, origins: Origins, now: float) -> None:
        listed = {(worker.node_id, worker.instance): worker for worker in view.workers}
        for key in [key for key in self.observed if key not in listed]:
            self._vanished.append(_life_of(self.observed[key].worker))
            self._note_gone(self.observed.pop(key), view.closed.get(key[0]), view.stops.get(key[1], ""), now)
        for key, worker in listed.items():
            if (observed := self.observed.get(key)) is None:
                observed = self._note_new(worker, view, origins, now)
                self.observed[key] = observed
            was_proven, was_unhealthy = observed.is_proven, observed.retires_for is Cause.UNHEALTHY
            had_served, observed.gpu = observed.has_served, view.gpus.get(key)
            observed.site = view.sites.get(worker.node_id, NO_SITE)
            self._outbox.add(*observed.follow(worker, now, is_outdated=self._role.replaces(observed.revision)))
            observed.follow_use(now, is_used=view.is_used)
            if observed.has_served and not had_served:
                self._waker.loaded(worker)
            if observed.retires_for is Cause.UNHEALTHY and not was_unhealthy:
                self._failures.blamed(worker.node_id, now)
            if observed.is_proven and not was_proven:
                self._note_success(observed, now)
                self._failures.resume_all()
                if self._role.is_like_own(observed.revision):
                    self._rollout.proven()

    def _note_new(self, worker: Worker, view: WorkersView, origins: Origins, now: float) -> ObservedWorker:
        observed = ObservedWorker(worker, Revision.of(worker), now)
        number = self._starter.start_of(worker, origins, has_returned=_life_of(worker) in self._vanished)
        if number is None:
            return observed
        was_open = self._starter.settle(number, now)
        # A `start` of the user's may drop the labels. Its workers must not be replaced for ever.
        if was_open and REVISION not in worker.labels:
            observed.revision = self._role.revision
        observed.is_handed_over = number in view.handovers
        if self._role.is_like_own(observed.revision):
            observed.start_number = number
        return observed

    def _note_success(self, observed: ObservedWorker, now: float) -> None:
        if observed.has_served and not self._role.replaces(
            observed.revision
        ):  # an old worker says nothing of a new command
            self._failures.succeeded(observed.worker.node_id, now)
            self._waker.succeeded()

    def _note_gone(self, observed: ObservedWorker, closure: NodeClosure | None, stop: str, now: float) -> None:
        worker = observed.worker
        self._starter.forget_searches()
        if observed.stop_sent_at is not None:
            return
        if closure or observed.is_proven:
            self._failures.resume_all()  # failures of other starts must not delay this replacement
        if closure:
            text = f"{named(worker)} is gone: its node {closure.value}"
            is_drained = closure is NodeClosure.DRAINING or (closure is NodeClosure.LEFT and worker.draining)
            self._outbox.add(SupervisorEvent(text) if is_drained else setback(text))
            return
        # A node evicts a loading worker only for a mistake, and may do so before gossip has spread that label.
        has_mistake = MISTAKE in worker.labels or (ADVICE in worker.labels and stop.startswith(EVICTED))
        if self._waker.is_on_demand and has_mistake and not self._role.replaces(observed.revision):
            self._outbox.add(setback(f"{named(worker)} {observed.advice}"))
            self.note_failure(worker.node_id, observed.revision, now)
            return
        if stop:
            self._outbox.log(f"{named(worker)} {stop}")
            self._waker.stopped(observed, stop)
            self._note_success(observed, now)
            return
        when = "" if observed.is_proven else f" {'soon after' if observed.has_served else 'before'} it was ready"
        self._outbox.log(f"{named(worker)} has ended{when}")
        is_expected = observed.needless_since is not None or (
            observed.serves and observed.retires_for is Cause.TIME_LIMIT
        )
        is_of_other_revision = self._role.is_newer(observed.revision) or self._role.replaces(observed.revision)
        may_be_updated = self._role.is_outdated and not self._role.is_active  # by the active supervisor
        if is_expected or is_of_other_revision or may_be_updated:
            return
        if observed.is_proven:
            self._failures.blamed(worker.node_id, now, is_crash=not observed.health)
        elif self._waker.is_on_demand:
            self._waker.doubt(observed, now)
        else:
            self.note_failure(worker.node_id, observed.revision, now, has_served=observed.has_served)
            if observed.is_handed_over and not observed.has_served:
                self._outbox.add(setback(f"an actor did not finish loading on {worker.node}; see its log there"))

    def note_failure(self, node_id: str | None, revision: Revision, now: float, *, has_served: bool = False) -> None:
        if self._waker.is_on_demand:
            self._waker.failed(node_id, revision, now)
        else:
            self._failures.failed(node_id, now, has_served=has_served)
            self._rollout.failed(revision)

    def follow_starts(self, view: WorkersView, now: float) -> None:
        for start in self._starter.placed:
            if closure := view.closed.get(start.node_id or ""):
                self._starter.withdraw(start, closure=closure)
            elif self._starter.age(start, now) >= self._start_seconds:
                self._starter.withdraw(start, is_late=True)
                self.note_failure(start.node_id, self._role.revision, now)

    def start_failed(self, number: int, failure: StartFailure, now: float) -> None:
        if (start := self._starter.pop(number)) is None:  # its worker's end has counted, but only the start knows why
            if not failure.is_refusal:
                self._outbox.add(_failure_event(failure.text, number, failure))
                if self._waker.is_on_demand and self._waker.job_failed(number, failure, self.observed.values(), now):
                    self._starter.withdraw(*self._starter.queued)  # its nodes were chosen before this failure
            return
        if failure.is_refusal:
            self._failures.refused(start.node_id, now)
        elif self._waker.is_on_demand:
            self._waker.failed(failure.node_id, self._role.revision, now, failure)
            self._starter.forget_searches()
        else:
            self.note_failure(start.node_id, self._role.revision, now)
            if start.node_id is None:  # the wait queue chose the node
                self._failures.load_failed(failure.node_id, now)
        text = f"{start.title} has failed: {failure.text}"
        self._outbox.add(_failure_event(text, number, failure, is_warning=True))


def _life_of(worker: Worker) -> object:
    """Returns a value that differs for a worker that was started again under the same instance."""
    return worker.node_id, worker.instance, worker.started


def _failure_event(text: str, number: int, failure: StartFailure, *, is_warning: bool = False) -> SupervisorEvent:
    if failure.is_refusal:  # no worker has run
        return SupervisorEvent(text, is_warning, failure.reason, failure.job)
    return SupervisorEvent(text, is_warning, failure.reason, failure.job, failed_start=number)
