"""Tracks a service's workers and pending starts, and judges whether each has succeeded, failed, or merely stopped.

It reports these outcomes to the other components of the reconciler. It never starts or stops a worker itself.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...protocol.on_demand import EVICTED
from ...protocol.worker_labels import ADVICE, MISTAKE, REVISION
from .events import ActionOutbox, SupervisorEvent, describe_worker, failure_event
from .node_failures import NodeFailureTracker
from .on_demand import OnDemandController
from .roles import SupervisorRole
from .rollout import RollingUpdate
from .start_origins import StartOrigins
from .starter import WorkerStarter
from .values import NO_TOPOLOGY, NodeUnavailability, Revision, ServiceView, StartFailure, StopCause
from .worker_sets import ObservedWorker, WorkerSets

if TYPE_CHECKING:
    from ...client.values import Worker

# Maximum number of vanished workers to remember. If a forgotten worker reappears, it is mistaken for a new worker.
_MAX_VANISHED_WORKERS = 1024


@dataclass
class WorkerTracker:
    """Compares each list of workers with the previous list, and reports the workers that have succeeded or failed."""

    _role: SupervisorRole
    _outbox: ActionOutbox
    _failures: NodeFailureTracker
    _starter: WorkerStarter
    _rollout: RollingUpdate
    _on_demand: OnDemandController
    _start_timeout_s: float
    observed_workers: dict[tuple[str, str], ObservedWorker] = field(
        default_factory=dict[tuple[str, str], ObservedWorker]
    )
    """The workers in the latest view, by node id and instance id."""
    _vanished_incarnations: deque[object] = field(default_factory=lambda: deque(maxlen=_MAX_VANISHED_WORKERS))
    """Identifies the workers that have disappeared, so that one that returns after a partition is not taken for new."""

    def worker_sets(self, now: float) -> WorkerSets:
        return WorkerSets.classify(self.observed_workers.values(), self._role, self._start_timeout_s, now)

    def update_workers(self, view: ServiceView, origins: StartOrigins, now: float) -> None:
        """Updates `observed_workers` from a new view, and handles workers that have vanished, appeared or changed."""
        listed = {(worker.node_id, worker.instance): worker for worker in view.workers}
        for key in [key for key in self.observed_workers if key not in listed]:
            self._vanished_incarnations.append(_incarnation_key(self.observed_workers[key].worker))
            self._handle_vanished_worker(
                self.observed_workers.pop(key),
                view.unavailable_nodes.get(key[0]),
                view.stop_reasons.get(key[1], ""),
                now,
            )
        for key, worker in listed.items():
            if (observed := self.observed_workers.get(key)) is None:
                observed = self._track_new_worker(worker, view, origins, now)
                self.observed_workers[key] = observed
            was_proven, was_unhealthy = observed.is_stable, observed.retirement_cause is StopCause.UNHEALTHY
            had_served, observed.gpu = observed.has_served, view.gpu_by_worker.get(key)
            observed.topology = view.topology.get(worker.node_id, NO_TOPOLOGY)
            self._outbox.add(
                *observed.update_from_listing(worker, now, is_outdated=self._role.should_replace(observed.revision))
            )
            observed.record_usage(now, has_requests=view.has_requests)
            if observed.has_served and not had_served:
                self._on_demand.record_successful_load(worker)
            if observed.retirement_cause is StopCause.UNHEALTHY and not was_unhealthy:
                self._failures.penalize(worker.node_id, now)
            if observed.is_stable and not was_proven:
                self._record_success(observed, now)
                self._failures.reset_cluster_backoff()
                if self._role.matches_own_revision(observed.revision):
                    self._rollout.handle_stable_worker()

    def _track_new_worker(self, worker: Worker, view: ServiceView, origins: StartOrigins, now: float) -> ObservedWorker:
        """Returns a record for a newly listed worker. If a pending start launched the worker, completes that start."""
        observed = ObservedWorker(worker, Revision.from_labels(worker), now)
        number = self._starter.match_worker_to_start(
            worker, origins, has_returned=_incarnation_key(worker) in self._vanished_incarnations
        )
        if number is None:
            return observed
        was_open = self._starter.complete_start(number, now)
        # A `start` of the user's may drop the labels. Its workers must not be replaced for ever.
        if was_open and REVISION not in worker.labels:
            observed.revision = self._role.revision
        observed.is_handed_over = number in view.handovers
        if self._role.matches_own_revision(observed.revision):
            observed.start_number = number
        return observed

    def _record_success(self, observed: ObservedWorker, now: float) -> None:
        """Resets the backoffs after a worker has run successfully.

        An outdated worker resets nothing, because its success does not show that the new command works.
        """
        if observed.has_served and not self._role.should_replace(observed.revision):
            self._failures.record_success(observed.worker.node_id, now)
            self._on_demand.reset_backoff()

    def _handle_vanished_worker(
        self, observed: ObservedWorker, unavailability: NodeUnavailability | None, stop_reason: str, now: float
    ) -> None:
        """Works out why a worker is no longer listed, logs that, and records a failure if it was one.

        `unavailability` is set if the worker's node is down or draining. `stop_reason` is set if the node has stopped
        an on-demand worker on purpose, for example because the worker was idle.
        """
        worker = observed.worker
        self._starter.reset_search_timers()
        if observed.stop_sent_at is not None:
            return
        if unavailability or observed.is_stable:
            self._failures.reset_cluster_backoff()  # failures of other starts must not delay this replacement
        if unavailability:
            text = f"{describe_worker(worker)} is gone: its node {unavailability.value}"
            is_drained = unavailability is NodeUnavailability.DRAINING or (
                unavailability is NodeUnavailability.LEFT and worker.draining
            )
            self._outbox.add(SupervisorEvent(text) if is_drained else failure_event(text))
            return
        # A node evicts a loading worker only for a mistake, and may do so before gossip has spread that label.
        has_mistake = MISTAKE in worker.labels or (ADVICE in worker.labels and stop_reason.startswith(EVICTED))
        if self._on_demand.is_on_demand and has_mistake and not self._role.should_replace(observed.revision):
            self._outbox.add(failure_event(f"{describe_worker(worker)} {observed.logged_advice}"))
            self.record_failure(worker.node_id, observed.revision, now)
            return
        if stop_reason:
            self._outbox.log(f"{describe_worker(worker)} {stop_reason}")
            self._on_demand.record_stop_by_node(observed, stop_reason)
            self._record_success(observed, now)
            return
        when = "" if observed.is_stable else f" {'soon after' if observed.has_served else 'before'} it was ready"
        self._outbox.log(f"{describe_worker(worker)} has ended{when}")
        is_expected = observed.surplus_since is not None or (
            observed.is_serving and observed.retirement_cause is StopCause.TIME_LIMIT
        )
        is_of_other_revision = self._role.is_newer_than_own(observed.revision) or self._role.should_replace(
            observed.revision
        )
        may_be_updated = self._role.is_outdated and not self._role.is_active  # by the active supervisor
        if is_expected or is_of_other_revision or may_be_updated:
            return
        if observed.is_stable:
            self._failures.penalize(worker.node_id, now, is_crash=not observed.health_problem)
        elif self._on_demand.is_on_demand:
            self._on_demand.handle_vanished_worker(observed, now)
        else:
            self.record_failure(worker.node_id, observed.revision, now, has_served=observed.has_served)
            if observed.is_handed_over and not observed.has_served:
                self._outbox.add(failure_event(f"an actor did not finish loading on {worker.node}; see its log there"))

    def record_failure(self, node_id: str | None, revision: Revision, now: float, *, has_served: bool = False) -> None:
        """Records that a worker has failed before it became stable. That causes a backoff, and may abort an update."""
        if self._on_demand.is_on_demand:
            self._on_demand.record_failed_load(node_id, revision, now)
        else:
            self._failures.record_failed_worker(node_id, now, has_served=has_served)
            self._rollout.record_worker_failure(revision)

    def withdraw_stale_starts(self, view: ServiceView, now: float) -> None:
        """Withdraws each start whose node has become unavailable, or whose worker has not appeared in time."""
        for start in self._starter.placed_starts:
            if closure := view.unavailable_nodes.get(start.node_id or ""):
                self._starter.withdraw_starts(start, unavailability=closure)
            elif self._starter.seconds_pending(start, now) >= self._start_timeout_s:
                self._starter.withdraw_starts(start, has_timed_out=True)
                self.record_failure(start.node_id, self._role.revision, now)

    def handle_start_failure(self, start_number: int, failure: StartFailure, now: float) -> None:
        """Records and logs that a worker's start has failed, so that the next start backs off or avoids the node."""
        if (
            start := self._starter.pop_start(start_number)
        ) is None:  # its worker's end has counted, but only the start knows why
            if not failure.is_refusal:
                self._outbox.add(_start_failure_event(failure.text, start_number, failure))
                if self._on_demand.is_on_demand and self._on_demand.handle_job_failure(
                    start_number, failure, self.observed_workers.values(), now
                ):
                    self._starter.withdraw_starts(
                        *self._starter.queued_starts
                    )  # its nodes were chosen before this failure
            return
        if failure.is_refusal:
            self._failures.record_refused_start(start.node_id, now)
        elif self._on_demand.is_on_demand:
            self._on_demand.record_failed_load(failure.node_id, self._role.revision, now, failure)
            self._starter.reset_search_timers()
        else:
            self.record_failure(start.node_id, self._role.revision, now)
            if start.node_id is None:  # the wait queue chose the node
                self._failures.record_failed_load(failure.node_id, now)
        text = f"{start.description} has failed: {failure.text}"
        self._outbox.add(_start_failure_event(text, start_number, failure, is_warning=True))


def _incarnation_key(worker: Worker) -> object:
    """Returns a key for one run of a worker. A worker that restarts with the same instance id gets a new key."""
    return worker.node_id, worker.instance, worker.started


def _start_failure_event(
    text: str, start_number: int, failure: StartFailure, *, is_warning: bool = False
) -> SupervisorEvent:
    if failure.is_refusal:
        # Omit `failed_start`, because a start that was refused its resources has run no worker.
        return SupervisorEvent(text, is_warning, failure.reason, failure.job)
    return SupervisorEvent(text, is_warning, failure.reason, failure.job, failed_start=start_number)
