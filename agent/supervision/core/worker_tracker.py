"""Tracks a service's workers and pending starts, and judges whether each has succeeded, failed, or merely stopped.

It reports these outcomes to the other components of the reconciler. It never starts or stops a worker itself.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...protocol.evictions import Cancellation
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
    """Keys of the workers that have vanished, to recognise a worker that returns after a network partition."""

    def worker_sets(self, now: float) -> WorkerSets:
        return WorkerSets.classify(self.observed_workers.values(), self._role, self._start_timeout_s, now)

    def update_workers(self, view: ServiceView, origins: StartOrigins, now: float) -> None:
        """Updates `observed_workers` from a new view, and handles workers that have vanished, appeared or changed."""
        listed = {(worker.node_id, worker.instance): worker for worker in view.workers}

        vanished_keys = [key for key in self.observed_workers if key not in listed]
        for node_id, instance in vanished_keys:
            vanished = self.observed_workers.pop((node_id, instance))
            self._vanished_incarnations.append(_incarnation_key(vanished.worker))
            unavailability = view.unavailable_nodes.get(node_id)
            cancellation = view.cancellations.get(instance, Cancellation())
            self._handle_vanished_worker(vanished, unavailability, cancellation, now)

        for key, worker in listed.items():
            if key not in self.observed_workers:
                self.observed_workers[key] = self._track_new_worker(worker, view, origins, now)
            self._update_listed_worker(self.observed_workers[key], worker, view, now)

    def _update_listed_worker(self, observed: ObservedWorker, worker: Worker, view: ServiceView, now: float) -> None:
        """Updates one worker's record from its latest listing, and reports if it became ready, unhealthy or stable."""
        had_served = observed.has_served
        was_unhealthy = observed.retirement_cause is StopCause.UNHEALTHY
        was_stable = observed.is_stable

        observed.gpu = view.gpu_by_worker.get((worker.node_id, worker.instance))
        observed.topology = view.topology.get(worker.node_id, NO_TOPOLOGY)
        is_outdated = self._role.should_replace(observed.revision)
        self._outbox.add(*observed.update_from_listing(worker, now, is_outdated=is_outdated))
        observed.record_usage(now, has_requests=view.has_requests)

        if observed.has_served and not had_served:
            self._on_demand.record_successful_load(worker)
        if observed.retirement_cause is StopCause.UNHEALTHY and not was_unhealthy:
            self._failures.penalize(worker.node_id, now)
        if observed.is_stable and not was_stable:
            # The worker has been ready for long enough to prove that the command works, so end the backoffs.
            self._record_success(observed, now)
            self._failures.reset_cluster_backoff()
            self._role.record_stable_worker(observed.revision)
            if self._role.matches_own_revision(observed.revision):
                self._rollout.handle_stable_worker()

    def _track_new_worker(self, worker: Worker, view: ServiceView, origins: StartOrigins, now: float) -> ObservedWorker:
        """Creates the record for a worker that has just appeared in the cluster.

        If this supervisor has launched the worker, that launch is marked as complete.
        """
        observed = ObservedWorker(worker, Revision.from_labels(worker), state_since=now)
        # Find the launch that created the worker. There is none if, for example, another supervisor launched it.
        has_returned = _incarnation_key(worker) in self._vanished_incarnations
        start_number = self._starter.match_worker_to_start(worker, origins, has_returned=has_returned)
        if start_number is None:
            return observed

        was_pending = self._starter.complete_start(start_number, now)
        if was_pending and REVISION not in worker.labels:
            # A user's `start` function may fail to pass the revision label on to the worker. Assume the supervisor's
            # own revision, or each new worker would look outdated and be replaced endlessly.
            observed.revision = self._role.revision
        # An actor, such as one of Ray, has no job that would report its failure, so it needs to be told from a command.
        observed.is_handed_over = start_number in view.handovers
        # A later failure of the launch counts against this worker only if the worker runs this supervisor's command.
        if self._role.matches_own_revision(observed.revision):
            observed.start_number = start_number
        return observed

    def _record_success(self, observed: ObservedWorker, now: float) -> None:
        """Resets the backoffs after a worker has run successfully.

        An outdated worker resets nothing, because its success does not show that the new command works.
        """
        if observed.has_served and not self._role.should_replace(observed.revision):
            self._failures.record_success(observed.worker.node_id, now)
            self._on_demand.reset_backoff()

    def _handle_vanished_worker(
        self,
        observed: ObservedWorker,
        unavailability: NodeUnavailability | None,
        cancellation: Cancellation,
        now: float,
    ) -> None:
        """Works out why a worker is no longer listed, logs that, and records a failure if it was one.

        `unavailability` is set if the worker's node is down or draining. `cancellation` has a reason if the node has
        stopped an on-demand worker on purpose, for example because the worker was idle.
        """
        self._starter.reset_search_timers()
        was_told_to_stop = observed.stop_sent_at is not None
        if was_told_to_stop:
            return
        if unavailability or observed.is_stable:
            # This worker was lost with its node, or had worked well. So end the backoff that delays all launches.
            self._failures.reset_cluster_backoff()

        worker = observed.worker
        if unavailability:
            self._report_worker_lost_with_node(worker, unavailability)
        elif self._is_misconfigured_on_demand_worker(observed, cancellation):
            self._outbox.add(failure_event(f"{describe_worker(worker)} {observed.logged_advice}"))
            self.record_failure_before_stable(worker.node_id, observed.revision, now)
        elif cancellation.reason:
            self._outbox.log(f"{describe_worker(worker)} {cancellation.reason}")
            self._on_demand.record_why_node_stopped_worker(observed, cancellation.reason)
            self._record_success(observed, now)
        else:
            self._handle_exited_worker(observed, now)

    def _report_worker_lost_with_node(self, worker: Worker, unavailability: NodeUnavailability) -> None:
        """Logs that a worker is gone because its node is unavailable. That is a failure, except after a drain."""
        text = f"{describe_worker(worker)} is gone: its node {unavailability.value}"
        has_left_after_drain = unavailability is NodeUnavailability.LEFT and worker.draining
        if unavailability is NodeUnavailability.DRAINING or has_left_after_drain:
            self._outbox.add(SupervisorEvent(text))
        else:
            self._outbox.add(failure_event(text))

    def _is_misconfigured_on_demand_worker(self, observed: ObservedWorker, cancellation: Cancellation) -> bool:
        """Returns True if a vanished, up-to-date on-demand worker was misconfigured, for example with a wrong port."""
        labels = observed.worker.labels
        # An eviction also shows a misconfiguration, because a node evicts a loading worker for no other reason. The
        # eviction may be known before gossip delivers the worker's label `MISTAKE`.
        was_evicted_while_loading = ADVICE in labels and bool(cancellation.eviction)
        is_misconfigured = MISTAKE in labels or was_evicted_while_loading
        return self._on_demand.is_on_demand and is_misconfigured and not self._role.should_replace(observed.revision)

    def _handle_exited_worker(self, observed: ObservedWorker, now: float) -> None:
        """Logs a worker that has exited for an unknown reason, and records a failure unless the exit is expected."""
        worker = observed.worker
        if observed.is_stable:
            self._outbox.log(f"{describe_worker(worker)} has ended")
        elif observed.has_served:
            self._outbox.log(f"{describe_worker(worker)} has ended soon after it was ready")
        else:
            self._outbox.log(f"{describe_worker(worker)} has ended before it was ready")

        if self._is_exit_expected(observed):
            return
        if observed.is_stable:
            # The command works, so replace the worker without a backoff. Only make its node less preferred.
            self._failures.penalize(worker.node_id, now, is_crash=not observed.health_problem)
        elif self._on_demand.is_on_demand:
            # The worker may have crashed or have been cancelled. Wait for the result of its job to tell which.
            self._on_demand.handle_vanished_worker(observed, now)
        else:
            self.record_failure_before_stable(worker.node_id, observed.revision, now, has_served=observed.has_served)
            if observed.is_handed_over and not observed.has_served:
                # Report the failure here, because an actor has no job or exception that would report it.
                self._outbox.add(failure_event(f"an actor did not finish loading on {worker.node}; see its log there"))

    def _is_exit_expected(self, observed: ObservedWorker) -> bool:
        """Returns True if the worker has reached its time limit, or if another supervisor may have stopped it."""
        role = self._role
        was_surplus = observed.surplus_since is not None
        has_reached_time_limit = observed.is_serving and observed.retirement_cause is StopCause.TIME_LIMIT
        has_other_revision = role.is_newer_than_own(observed.revision) or role.should_replace(observed.revision)
        is_newer_supervisor_active = role.is_outdated and not role.is_active
        return was_surplus or has_reached_time_limit or has_other_revision or is_newer_supervisor_active

    def record_failure_before_stable(
        self, node_id: str | None, revision: Revision, now: float, *, has_served: bool = False
    ) -> None:
        """Records that a worker has failed before it became stable. That may cause a backoff, or abort an update."""
        if self._on_demand.is_on_demand:
            self._on_demand.record_failed_load(node_id, revision, now)
        else:
            self._failures.record_failed_worker(node_id, now, has_served=has_served)
            self._rollout.record_worker_failure(revision)

    def withdraw_stale_starts(self, view: ServiceView, now: float) -> None:
        """Cancels each worker launch whose node has become unavailable, or whose worker has not appeared in time."""
        for start in self._starter.placed_starts:
            unavailability = view.unavailable_nodes.get(start.node_id or "")
            if unavailability:
                self._starter.withdraw_starts(start, unavailability=unavailability)
            elif self._starter.seconds_pending(start, now) >= self._start_timeout_s:
                self._starter.withdraw_starts(start, has_timed_out=True)
                self.record_failure_before_stable(start.node_id, self._role.revision, now)

    def handle_start_failure(self, start_number: int, failure: StartFailure, now: float) -> None:
        """Records and logs a failed worker launch, so that the next launch backs off or avoids the node."""
        start = self._starter.pop_start(start_number)
        if start is None:
            self._handle_failure_of_non_pending_launch(start_number, failure, now)
            return

        if failure.is_refusal:
            # The launch got no resources, which is not the command's fault.
            self._failures.record_refused_start(start.node_id, now)
        elif self._on_demand.is_on_demand:
            # A request is waiting for the model, so search at once for another node to try.
            self._on_demand.record_failed_load(failure.node_id, self._role.revision, now, failure)
            self._starter.reset_search_timers()
        else:
            self.record_failure_before_stable(start.node_id, self._role.revision, now)
            if start.node_id is None:
                # The launch went through the wait queue, so also record the failure for the node on which it ended up.
                self._failures.record_failed_load(failure.node_id, now)
        text = f"{start.description} has failed: {failure.text}"
        self._outbox.add(_start_failure_event(text, start_number, failure, is_warning=True))

    def _handle_failure_of_non_pending_launch(self, start_number: int, failure: StartFailure, now: float) -> None:
        """Handles a failed worker launch that is no longer pending, because it was cancelled or its worker appeared.

        For a permanent service, the failure is only logged, because it is counted when the worker vanishes. For an
        on-demand service, it may also count as a failed load of the model.
        """
        if failure.is_refusal:
            return
        self._outbox.add(_start_failure_event(failure.text, start_number, failure))
        if not self._on_demand.is_on_demand:
            return
        is_failed_load = self._on_demand.count_job_failure_as_failed_load(
            start_number, failure, self.observed_workers.values(), now
        )
        if is_failed_load:
            # Cancel any queued launch, because it may still allow the node on which the model has just failed.
            self._starter.withdraw_starts(*self._starter.queued_starts)


def _incarnation_key(worker: Worker) -> object:
    """Returns a key for one run of a worker. A worker that restarts with the same instance id gets a new key."""
    return worker.node_id, worker.instance, worker.started


def _start_failure_event(
    text: str, start_number: int, failure: StartFailure, *, is_warning: bool = False
) -> SupervisorEvent:
    if failure.is_refusal:
        # Leave out the launch's number, because a launch that got no resources has no failed worker to point to.
        return SupervisorEvent(text, is_warning, failure.reason, failure.job)
    return SupervisorEvent(text, is_warning, failure.reason, failure.job, failed_start=start_number)
