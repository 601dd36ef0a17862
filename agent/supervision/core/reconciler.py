"""Compares a service's workers with its desired state, and decides which workers to start and which to stop.

`Reconciler` takes a view of the cluster and the current time, and returns actions. It does no I/O and reads no clock,
so that the real supervisor (`loop`) and the simulator run the same code. Supervisors exchange no messages. Each works
from its own node's view, and all use the same rule to pick surplus workers. So if two supervisors both start a worker,
they agree on which one to stop.

Terms
-----

    worker    A command, or an *actor* that a user's function starts in a runtime such as Ray.
    claim     A worker's lease on the resources of a node.
    stable    A worker is stable once it has been ready for 10 s in a row.
    canary    The revision of an update is a canary until its first worker is stable. Until then it can be aborted.
    start     One request to launch a worker. It is *pending* until the worker is listed. A *placed* start has a node,
              and a *queued* start waits for any node in the cluster's wait queue.

Theory of operation
-------------------

Each call of `reconcile` takes these steps:

1. Decide if the view can be trusted (`isolation`). Without its agent, a supervisor does nothing. If its node reaches
   no other node, it does nothing for 10 s, and then manages only that node's workers.
2. Update the components from the view: which supervisor is active (`roles`), what has become of each worker and start
   (`worker_tracker`), how far an update is (`rollout`), and if a request needs an on-demand worker (`on_demand`).
3. Stop the surplus and the failed workers (`stopper`).
4. Count the missing workers, and set `pending_search` to ask for free nodes. If none is missing, the search may be for
   a faster GPU (`gpu_moves`), or for a rack that a drain has emptied (`spread_moves`). Placement rules exclude some
   racks from the search (`domains`).

The caller runs the search and passes the result to `handle_search_result`, where one of the `planners` says what to do.
A standby supervisor takes only steps 1 and 2, until the number of workers has been wrong for 30 s.

Each worker is in one of five sets (`worker_sets`):

    set        the worker has                                counts  it is stopped
    stopping   been told to stop                             no      again after 10 s, unless it is needed by then
    timed_out  not become ready within the start time        no      at once
    retiring   a draining node, a faulty GPU, a near time    no      when its replacement serves, or when it has failed
               limit, or 30 s without a response                     its health check for too long
    outdated   another revision, during an update            yes     as surplus, or to free capacity for its successor
    current    none of these                                 yes     as surplus

Workers are started until enough of them count. With `--stop-first`, a worker is stopped at the point where its
replacement would normally be started. An on-demand service wants its worker only while a request needs it.

Uncertainty delays stops, but not starts. While gossip suspects that a worker's node is dead, that worker still counts,
and all stops in the table wait. An isolated supervisor stops no healthy worker while it knows of workers elsewhere. The
only exception is an aborted update, which always stops those of its workers that are not yet stable.

Example: the count is 2, the workers run on `a` and `b`, and `c` is free.

    event                     sets                       missing  actions
    b becomes suspect         current: a, b              0        none
    b is declared dead        current: a                 1        a search, and then a start on c
    c's worker is listed      current: a, c              0        none
    b returns with a worker   current: a, b, c           0        after 2 s, the youngest worker, on c, is stopped
    a begins to drain         retiring: a; current: b    1        a start on c
    c's worker is ready       retiring: a; current: b, c 0        after 2 s, the worker on a is stopped
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import TYPE_CHECKING

from ....capabilities.values.speeds import SpeedClass
from ...protocol.worker_labels import AWAITS_DOMAIN, AWAITS_FAST_GPU, OUTDATED
from .domains import DomainFilter, workers_replaceable_on_free_nodes
from .events import ActionOutbox, SupervisorAction, SupervisorEvent, warning_event
from .gpu_moves import GpuMoveController
from .isolation import IsolationTracker
from .node_failures import NodeFailureTracker
from .on_demand import OnDemandController
from .plan_values import (
    LogIfChanged,
    PlannedAction,
    QueueStart,
    ReplaceInPlace,
    SearchOutcome,
    StartOnNode,
    StopOldWorker,
)
from .planners import (
    NO_CAPACITY_TOPIC,
    Planner,
    exclude_failed_nodes_during_drain,
    plan_on_demand,
    plan_starts,
    plan_stop_first,
)
from .roles import SupervisorRole
from .rollout import RollingUpdate
from .spread_moves import SpreadMoveController
from .start_origins import NO_ORIGINS, StartOrigins
from .starter import WorkerStarter
from .stop_first import StopBeforeStartGate, choose_next_to_stop
from .stopper import WorkerStopper
from .values import (
    CapacitySearch,
    FreeNodes,
    NodeUnavailability,
    Revision,
    ServiceSpec,
    ServiceView,
    StartFailure,
    StopCause,
    WorkerClaim,
)
from .worker_sets import ObservedWorker, WorkerSets, distribution_of
from .worker_tracker import WorkerTracker

if TYPE_CHECKING:
    from ...client.values import Label, Worker

# Seconds between two calls of `reconcile` while something is in progress, such as a worker's start or an update.
RECONCILE_SECONDS = 0.25
# Maximum number of candidate nodes that a search returns when a worker should move to a faster GPU.
_MOVE_SEARCH_LIMIT = 16


class _NextReconcile(enum.Enum):
    """Says when `reconcile` must be called again, if nothing changes in the cluster before then."""

    SOON = "a timer runs, or an action is under way"
    AT_SEARCH_FOR_START = "workers are missing, and only free capacity can change that"
    AT_SEARCH_FOR_MOVE = "the service is in order; without a worker that could move, that is never"


class Reconciler:
    """Makes all decisions of one supervisor. `own_instance` is the id under which that supervisor is listed.

    Call `reconcile` whenever the view of the service changes, and at `next_reconcile_time`. If `pending_search` is set
    afterwards, run that search and pass the result to `handle_search_result`. The search is a separate step because
    finding free nodes costs much more than listing the workers.

    `reconcile` and all `handle_` methods return the actions that the caller must carry out.
    """

    def __init__(self, own_instance: str, service: ServiceSpec, revision: Revision | None = None) -> None:
        """Builds the components that make one supervisor's decisions. They put their actions into a shared outbox."""
        self._service = service
        self._outbox = ActionOutbox()

        # Create the components that decide whether this supervisor may act: its role, and its contact with the cluster.
        self.role: SupervisorRole = SupervisorRole(own_instance, service, revision, self._outbox)
        self._isolation = IsolationTracker(self._outbox)

        # Create the components that decide when and where new workers are launched.
        self._failures = NodeFailureTracker(service.count)
        self._starter = WorkerStarter(self._failures, self._outbox)
        self._rollout = RollingUpdate(self.role, self._outbox)
        self._domain_filter = DomainFilter()
        self._gpu_moves = GpuMoveController(self.role, self._outbox)
        self._spread_moves = SpreadMoveController(service.max_skew_after_drain, self.role, self._starter, self._outbox)
        self._on_demand = OnDemandController(service.idle_seconds, self._failures, self._rollout.record_worker_failure)
        self._stop_first = StopBeforeStartGate(self.role, self._outbox)

        # Create the components that track the existing workers, and decide when to stop them.
        self._tracker = WorkerTracker(
            self.role,
            self._outbox,
            self._failures,
            self._starter,
            self._rollout,
            self._on_demand,
            service.start_timeout_s,
        )
        self._stopper = WorkerStopper(self.role, self._outbox, self._tracker, service.start_timeout_s)

        self.pending_search: CapacitySearch | None = None
        """The search for free nodes that the caller must run after `reconcile`; None if no search is needed."""
        self._next_reconcile = _NextReconcile.SOON
        self._actors_in_grace = 0
        """The number of stopped actors that may still hold their resources while they save their state."""

    def reconcile(
        self, full_view: ServiceView, now: float, origins: StartOrigins = NO_ORIGINS
    ) -> list[SupervisorAction]:
        """Compares the service's workers with the desired state, and returns the actions to take now.

        It starts no worker itself. If workers are missing, it sets `pending_search` to ask the caller for free nodes.
        """
        self.pending_search = None
        self._next_reconcile = _NextReconcile.SOON

        # 1. Decide how much of the view can be trusted. A supervisor on an isolated node must wait or act only locally.
        view = self._trusted_view(full_view, now)
        if view is None:
            return self._outbox.take_actions()
        has_suspects = any(worker.state == "suspect" for worker in view.workers)
        has_workers_out_of_reach = len(view.workers) < len(full_view.workers)
        all_workers_alive = not has_suspects and not has_workers_out_of_reach

        # 2. Update the state of workers, starts, leadership and the rolling update from the view.
        self._update_components(view, origins, now, all_workers_alive=all_workers_alive)
        if self.role.is_aborted:
            self._clean_up_aborted_update(now)
            return self._outbox.take_actions()

        # 3. Count the missing workers, and stop the surplus and failed ones. A passive standby supervisor does neither.
        sets = self._tracker.worker_sets(now)
        stops = self._workers_to_stop(sets, view, now, all_workers_alive=all_workers_alive, has_suspects=has_suspects)
        missing = 0
        if self._should_manage_workers(sets, now, has_surplus=bool(stops)):
            missing = self._missing_worker_count(sets)
            for observed, cause in stops.items():
                self._stopper.stop_worker(observed, cause, now)

        # 4. Request a search for free nodes, either for the missing workers or for a move.
        sets = self._tracker.worker_sets(now)  # The stops have changed the sets.
        self._domain_filter.update_from_workers(sets, self.role.count, view.unavailable_nodes)
        self._update_gpu_moves(missing, sets, may_stop=all_workers_alive and not view.lingering_claims)
        self._spread_moves.update_from_workers(sets, may_stop=all_workers_alive)
        self._plan_node_search(missing, sets, view, now)

        # 5. If nothing is in progress, let the caller sleep until the next search is due.
        actions = self._outbox.take_actions()
        if not actions:
            self._postpone_reconcile_if_idle(missing, sets, full_view, now)
        return actions

    def _postpone_reconcile_if_idle(self, missing: int, sets: WorkerSets, view: ServiceView, now: float) -> None:
        """Lets the caller sleep until the next search for nodes is due, if nothing else needs attention before then.

        `missing` is the number of workers that this supervisor is trying to launch.
        """
        # A standby supervisor launches no missing workers at first. It must keep polling, to step in if the active
        # supervisor does not launch them either.
        has_unhandled_vacancies = missing != self._missing_worker_count(sets)
        if has_unhandled_vacancies or self._has_running_timers(sets, view, now):
            return
        if missing:
            self._next_reconcile = _NextReconcile.AT_SEARCH_FOR_START
        else:
            self._next_reconcile = _NextReconcile.AT_SEARCH_FOR_MOVE

    def handle_search_result(self, free: FreeNodes, now: float) -> list[SupervisorAction]:
        """Uses the result of `pending_search` to start missing workers, or to move a worker."""
        if self.pending_search is None:
            return []
        if free.names_by_id:
            self._next_reconcile = _NextReconcile.SOON
        if self.pending_search.is_for_move:
            self._move_to_faster_gpu_if_due(free, now)
        elif self.pending_search.is_for_spread:
            self._spread_moves.move_if_due(free, self._tracker.worker_sets(now).current, now)
        else:
            self._place_missing_workers(self.pending_search, free, now)
        return self._outbox.take_actions()

    def handle_start_failure(self, start_number: int, failure: StartFailure, now: float) -> list[SupervisorAction]:
        """Records that the `StartWorker` action with this number has failed, and returns the resulting actions."""
        is_queued = any(start.number == start_number for start in self._starter.queued_starts)
        has_failed_before_placement = not (failure.is_refusal or failure.job or failure.node_id)
        if is_queued and has_failed_before_placement:
            self._rollout.gpu_affinity.handle_queued_start_failure()
        if failure.is_refusal:
            self._spread_moves.handle_refused_start(start_number)
        self._tracker.handle_start_failure(start_number, failure, now)
        return self._outbox.take_actions()

    def handle_view_unavailable(self, reason: str) -> list[SupervisorAction]:
        """Pauses the supervisor while the agent is down. Call it instead of `reconcile`. Pending launches continue."""
        self._isolation.handle_view_unavailable(reason)
        self.pending_search = None
        self._next_reconcile = _NextReconcile.SOON
        return self._outbox.take_actions()

    def next_reconcile_time(self, now: float) -> float:
        """Returns when `reconcile` must be called again if the view stays the same; infinity if nothing is due."""
        soon = now + RECONCILE_SECONDS
        match self._next_reconcile:
            case _NextReconcile.SOON:
                return soon
            case _NextReconcile.AT_SEARCH_FOR_START:
                return max(soon, self._starter.next_search_at)
            case _NextReconcile.AT_SEARCH_FOR_MOVE:
                return max(soon, min(self._gpu_moves.next_search_at, self._spread_moves.next_search_at))

    def labels_to_publish(self, now: float) -> dict[str, Label]:
        """Returns the labels in which this supervisor reports its state to the cluster."""
        sets = self._tracker.worker_sets(now)
        labels = self.role.labels
        if sets.outdated or (self._rollout.is_in_progress and self.role.revision.is_canary):
            labels[OUTDATED] = len(sets.outdated)
        labels |= self._on_demand.phase_labels(sets, now)
        if self._rollout.gpu_affinity.is_required:
            labels[AWAITS_FAST_GPU] = True
        if self._domain_filter.is_waiting_for_vacated_domain:
            labels[AWAITS_DOMAIN] = True
        return {**labels, **self._gpu_moves.labels}

    @property
    def min_ready_workers(self) -> int:
        """The number of ready workers that the service needs to count as healthy. An on-demand service needs none."""
        if self._on_demand.is_on_demand:
            return 0
        return self.role.count

    @property
    def has_displaced_worker(self) -> bool:
        """True if a worker that a drain has displaced waits for room in an emptier domain."""
        return self._spread_moves.displaced is not None

    def is_updating(self, now: float) -> bool:
        return (
            self.role.revision.is_canary
            or self._rollout.is_in_progress
            or bool(self._tracker.worker_sets(now).outdated)
        )

    def ready_workers(self, now: float) -> tuple[Worker, ...]:
        """Returns the ready workers, except those that are being stopped or replaced."""
        current = self._tracker.worker_sets(now).current
        return tuple(observed.worker for observed in current if observed.worker.state == "ready")

    def worker_nodes_and_penalized_nodes(self, now: float) -> tuple[list[str], list[str]]:
        """Returns the node id of each stable worker, and the ids of the nodes that are avoided after failures.

        The first list is empty unless this supervisor is active, and has exactly the wanted number of stable workers.
        """
        current = self._tracker.worker_sets(now).current
        worker_nodes = [observed.worker.node_id for observed in current if observed.is_stable]
        if not self.role.is_active or len(worker_nodes) != self.role.count:
            worker_nodes = []
        return worker_nodes, self._failures.penalized_nodes()

    def vanished_workers(self, listed_workers: Sequence[Worker]) -> list[Worker]:
        """Returns the workers that were in the previous view, but are missing from `listed_workers`."""
        listed = {(worker.node_id, worker.instance) for worker in listed_workers}
        return [observed.worker for key, observed in self._tracker.observed_workers.items() if key not in listed]

    def nodes_with_launching_or_lost_worker(self, workers: Sequence[Worker]) -> set[str]:
        """Returns the ids of the nodes on which a worker is being launched, or has just vanished from `workers`."""
        nodes_with_lost_worker = [worker.node_id for worker in self.vanished_workers(workers)]
        nodes_with_start = [start.node_id for start in self._starter.placed_starts]
        return {node_id for node_id in (*nodes_with_lost_worker, *nodes_with_start) if node_id}

    def _trusted_view(self, view: ServiceView, now: float) -> ServiceView | None:
        """Returns the part of the cluster view that this supervisor may act on, or None if it must wait.

        A supervisor whose node is cut off from all other nodes first waits, and then manages only its own node.
        """
        if self._isolation.has_connectivity_changed(view):
            self._handle_connectivity_change(view.isolated_node_id)
        self._isolation.update_from_view(view, now)

        # While this node is cut off, cancel the launches of workers on the other nodes.
        isolated_node = view.isolated_node_id
        if isolated_node is not None:
            on_other_nodes = [start for start in self._starter.placed_starts if start.node_id != isolated_node]
            self._starter.withdraw_starts(*on_other_nodes, unavailability=NodeUnavailability.UNREACHABLE)

        worker_nodes = (node_id for node_id, _ in self._tracker.observed_workers)
        return self._isolation.trusted_view(view, worker_nodes)

    def _handle_connectivity_change(self, isolated_node: str | None) -> None:
        """Resets the timers and cancels unsuitable queued launches, after this node has lost or regained contact."""
        # The timers have measured time under a view of the cluster that no longer applies.
        self.role.reset_assist_timer()
        self._stopper.reset_surplus_timers()
        self._starter.reset_search_timers()
        # While this node is cut off, a queued launch must ask for this node only. At other times it may take any node.
        for_wrong_nodes = [start for start in self._starter.queued_starts if start.search.only_node != isolated_node]
        self._starter.withdraw_starts(*for_wrong_nodes)

    def _update_components(
        self, view: ServiceView, origins: StartOrigins, now: float, *, all_workers_alive: bool
    ) -> None:
        """Passes a new view to each component. The order matters: later components read the state of earlier ones."""
        self._warn_if_name_is_shared(view.other_users)
        self._failures.drop_expired_records(now)

        # 1. Determine the active supervisor, the current revision and the wanted number of workers.
        self.role.update_from_view(view)

        # 2. Track what has become of each worker, and of each pending start and stop.
        self._track_stopping_actors(view.actors_in_grace)
        self._starter.update_from_view(view.handovers, view.topology, now)
        self._tracker.update_workers(view, origins, now)
        self._tracker.withdraw_stale_starts(view, now)
        self._stopper.keep_needed_workers_whose_stop_was_lost(now)

        # 3. Advance the rolling update, and decide whether an on-demand service needs its worker.
        sets = self._tracker.worker_sets(now)
        self._stop_first.record_unreleased_claims(view, may_stop=all_workers_alive)
        has_unlisted_claims = self._has_unlisted_claims(view, origins, now)
        self._rollout.update_from_workers(
            sets, now, has_unlisted_claims=has_unlisted_claims, may_stop=all_workers_alive
        )
        if not self.role.is_aborted:
            self._on_demand.update_demand(view, self.role, sets, now, is_updating=self.is_updating(now))

    def _warn_if_name_is_shared(self, other_users: Sequence[str]) -> None:
        if names := " and ".join(other_users):
            text = f"this name is also used by {names}; their workers are not counted, but clients can find them"
            self._outbox.log_if_changed("users", warning_event(text))

    def _track_stopping_actors(self, actors_in_grace: int) -> None:
        """Makes a search for nodes due at once if a stopped actor has finished, and has thus freed its resources."""
        if actors_in_grace < self._actors_in_grace:
            self._starter.reset_search_timers()
        self._actors_in_grace = actors_in_grace

    def _has_unlisted_claims(self, view: ServiceView, origins: StartOrigins, now: float) -> bool:
        """Returns True if a worker holds resources without being listed, because it is stopping or still loading."""
        if view.vacating_nodes or view.actors_in_grace or view.lingering_claims:
            return True
        starter = self._starter
        pending_starts = starter.placed_starts + starter.queued_starts
        granted_starts = [start for start in pending_starts if start.number in origins.granted_starts]
        return any(starter.seconds_pending(start, now) < self._service.start_timeout_s for start in granted_starts)

    def _clean_up_aborted_update(self, now: float) -> None:
        """Cleans up after a failed update, to free capacity for the old command.

        It cancels all pending launches, and stops the update's workers that are not yet stable.
        """
        sets = self._tracker.worker_sets(now)
        self._starter.withdraw_starts(*self._starter.placed_starts, *self._starter.queued_starts)
        for observed in sets.timed_out + sets.retiring + sets.current:
            if observed.revision.rank == self.role.revision.rank and not observed.is_stable:
                self._stopper.stop_worker(observed, StopCause.UPDATE_ABORTED, now)

    def _workers_to_stop(
        self, sets: WorkerSets, view: ServiceView, now: float, *, all_workers_alive: bool, has_suspects: bool
    ) -> dict[ObservedWorker, StopCause]:
        """Returns the surplus and failed workers that should be stopped now, each with the cause.

        `has_suspects` is True if gossip suspects that some worker's node is dead. No worker is stopped then, because
        the others may soon be needed.
        """
        surplus: dict[ObservedWorker, StopCause] = {}
        # Look for surplus workers only if all workers are known to be alive. Otherwise too few might be left.
        if all_workers_alive:
            surplus = sets.surplus_workers(self.role)
            if self._on_demand.is_on_demand and not view.has_requests:
                # If an idle on-demand worker must be replaced, just stop it. The next request starts a new worker.
                for observed in sets.retiring:
                    if observed.retirement_cause:
                        surplus[observed] = observed.retirement_cause

        stops = self._stopper.debounce_surplus(surplus, now)
        if not has_suspects:
            stops |= self._stopper.failed_workers_to_stop(sets, now, has_starts=bool(self._starter.placed_starts))
        return stops

    def _should_manage_workers(self, sets: WorkerSets, now: float, *, has_surplus: bool) -> bool:
        """Returns True if this supervisor should start and stop workers now.

        The active supervisor always should. A standby should only after the worker count has been wrong for too long.
        """
        # A standby ignores missing workers while a worker loads or an update runs, because those show that the active
        # supervisor is working.
        is_below_count = self._missing_worker_count(sets) > 0 and not sets.loading and not sets.outdated
        is_converged = self._has_exact_count(sets) or (not has_surplus and self._is_waiting_for_old_worker(sets))
        return self.role.should_manage_workers(
            now, is_below_count=is_below_count, has_surplus=has_surplus, is_converged=is_converged
        )

    def _has_exact_count(self, sets: WorkerSets) -> bool:
        has_extra_workers = len(self._tracker.observed_workers) > self.role.count
        return not self._missing_worker_count(sets) and not sets.loading and not has_extra_workers

    def _is_waiting_for_old_worker(self, sets: WorkerSets) -> bool:
        """Returns True if, with `--stop-first`, a worker is rightly missing until the old one has stopped.

        If a standby treated that as a fault, both supervisors would start a replacement.
        """
        return self._stop_first.is_predecessor_stopping(sets) and not self._startable_worker_count(sets)

    def _missing_worker_count(self, sets: WorkerSets) -> int:
        """Returns how many more workers the service wants. Workers that are still being launched count as missing."""
        if self._rollout.has_canary_failed_twice or self.role.is_superseded:
            return 0
        if self._on_demand.is_on_demand and not self._on_demand.wants_worker:
            return 0
        vacancies = self.role.count - len(sets.replicas)
        if vacancies == 0 and self._rollout.wants_surge:
            # A rolling update starts one worker above the count before it stops an old worker.
            return 1
        return max(0, vacancies)

    def _startable_worker_count(self, sets: WorkerSets) -> int:
        """Returns how many missing workers may start now. With `--stop-first`, they must wait for old ones to stop."""
        return self._stop_first.startable_worker_count(self._missing_worker_count(sets), sets)

    def _choose_planner(self, sets: WorkerSets) -> Planner:
        if self.role.stops_first and not self._startable_worker_count(sets):
            return plan_stop_first
        if self._on_demand.is_on_demand:
            return plan_on_demand
        return plan_starts

    def _update_gpu_moves(self, missing: int, sets: WorkerSets, *, may_stop: bool) -> None:
        # With `--stop-first`, moving to a faster GPU stops the old worker first. Count the gap until the new worker's
        # launch as part of that launch, or the move would look failed.
        has_starts = bool(self._starter.placed_starts) or (self.role.stops_first and missing > 0)
        self._gpu_moves.update_from_workers(
            sets, has_starts=has_starts, may_stop=may_stop, is_on_demand=self._on_demand.is_on_demand
        )

    def _plan_node_search(self, missing: int, sets: WorkerSets, view: ServiceView, now: float) -> None:
        """Decides whether the caller must search for free nodes, and if so sets `pending_search`.

        `missing` is the number of workers that this supervisor wants to add.
        """
        starter = self._starter
        nodes_needed = self._limit_starts_for_stop_first(missing, sets) if self.role.stops_first else missing

        # First cancel the pending launches that are no longer useful.
        self._withdraw_unneeded_placed_starts(nodes_needed)
        port_in_use_on = self._nodes_with_port_in_use(view)
        self._withdraw_queued_starts_that_allow(port_in_use_on)
        starter.withdraw_starts_with_stale_domains(sets)

        # Search for nodes for the missing workers. If none is missing, search now and then for a move instead.
        if not nodes_needed:
            self._end_search_for_new_workers(sets)
            if now >= self._gpu_moves.next_search_at:
                self.pending_search = self._build_faster_gpu_search(sets, view, port_in_use_on)
            elif now >= self._spread_moves.next_search_at:
                excluded_nodes = port_in_use_on | self._recently_failed_nodes()
                self.pending_search = self._spread_moves.build_search(
                    sets.current, excluded_nodes, view.isolated_node_id
                )
        elif nodes_needed > len(starter.placed_starts) and starter.may_search(now):
            self._request_search_for_new_workers(sets, view, port_in_use_on, now)

    def _withdraw_unneeded_placed_starts(self, nodes_needed: int) -> None:
        if not nodes_needed and (self._gpu_moves.is_moving or self._spread_moves.is_moving):
            # No worker is missing, but keep one launch: the one that moves a worker.
            nodes_needed = 1
        self._starter.withdraw_surplus_starts(nodes_needed, self._starter.placed_starts)

    def _withdraw_queued_starts_that_allow(self, forbidden_nodes: set[str]) -> None:
        """Cancels each launch in the cluster's wait queue that could be given one of the `forbidden_nodes`."""
        for start in self._starter.queued_starts:
            if not forbidden_nodes.issubset(start.search.excluded_nodes):
                self._starter.withdraw_starts(start)

    def _limit_starts_for_stop_first(self, missing: int, sets: WorkerSets) -> int:
        """Cancels the launches that must wait for an old worker to stop. Returns the number of nodes to search for."""
        starter = self._starter
        startable = self._stop_first.startable_worker_count(missing, sets)
        starter.withdraw_surplus_starts(startable, starter.placed_starts + starter.queued_starts)
        if not startable and self._stop_first.may_stop_next_worker(sets):
            # No worker may launch yet, but search anyway: an old worker is stopped only once a node is free for its
            # replacement.
            return missing
        return startable

    def _request_search_for_new_workers(
        self, sets: WorkerSets, view: ServiceView, port_in_use_on: set[str], now: float
    ) -> None:
        """Sets `pending_search` to a search for nodes on which the missing workers can start."""
        starter = self._starter
        if _is_worker_stopping(view, sets):
            # Resources are about to be freed, so the time without a free node does not count as a shortage yet.
            starter.reset_no_capacity_timer()

        # Narrow the search: an on-demand model avoids the nodes on which it failed to load, and placement rules exclude
        # some racks.
        search = self._build_new_worker_search(sets, view, port_in_use_on, now)
        if self._choose_planner(sets) is plan_on_demand:
            search = self._on_demand.restrict_search(search)
        vacancies = self.role.count - len(sets.replicas) - len(starter.placed_starts)
        search = self._domain_filter.restrict_search(search, sets, starter.planned_distribution(sets), vacancies)

        # Cancel a launch in the wait queue if it excludes a failure domain, such as a rack, that is allowed again.
        for start in starter.queued_starts:
            if not start.search.crowded_domains.issubset(search.crowded_domains):
                starter.withdraw_starts(start)
        self.pending_search = search

    def _nodes_with_port_in_use(self, view: ServiceView) -> set[str]:
        """Returns the nodes on which a starting, running or draining worker uses the service's fixed port, if any."""
        if not self._service.one_per_node:
            return set()
        nodes_with_worker = {worker.node_id or "" for worker in view.workers}
        nodes_with_start = {start.node_id or "" for start in self._starter.placed_starts}
        return {*view.vacating_nodes, *nodes_with_worker, *nodes_with_start}

    def _end_search_for_new_workers(self, sets: WorkerSets) -> None:
        """Leaves the cluster's wait queue and resets the search timers, because no further node is needed."""
        # Stay in the wait queue while a worker loads on a node that has failed before, as it will probably fail again.
        is_retrying = any(self._failures.consecutive_failures(observed.worker.node_id) for observed in sets.loading)
        if not is_retrying or self.role.is_outdated:
            self._starter.withdraw_starts(*self._starter.queued_starts)
        self._starter.reset_search_timers()
        self._outbox.reset_topic(NO_CAPACITY_TOPIC)

    def _build_faster_gpu_search(self, sets: WorkerSets, view: ServiceView, port_in_use_on: set[str]) -> CapacitySearch:
        """Returns a search for nodes with a faster GPU, to which one of the slow workers could move."""
        staying_workers = [observed for observed in sets.current if observed not in self._gpu_moves.slow_workers]
        staying = distribution_of(staying_workers, {})
        return CapacitySearch(
            limit=_MOVE_SEARCH_LIMIT,
            excluded_nodes=tuple(sorted(port_in_use_on)),
            only_node=view.isolated_node_id,
            is_for_move=True,
            needs_fast_gpu=self._gpu_moves.needs_fast_gpu,
            taken_domains=frozenset(staying.by_anti_affinity_domain),
            workers_per_domain=tuple(sorted(staying.by_spread_domain.items())),
        )

    def _build_new_worker_search(
        self, sets: WorkerSets, view: ServiceView, port_in_use_on: set[str], now: float
    ) -> CapacitySearch:
        """Builds the query for nodes that can take a new worker.

        It excludes the nodes that are in backoff after a failure, and those on which the service's fixed port is in
        use.
        """
        rollout = self._rollout
        # If no node is free for an update's next worker, the update may stop an outdated worker to free its node. It
        # must not while another worker is still stopping or launching.
        claims: set[WorkerClaim] = set()
        if rollout.wants_surge and not _is_worker_stopping(view, sets) and not self._starter.placed_starts:
            claims = {WorkerClaim.of(observed.worker) for observed in sets.outdated}

        return CapacitySearch(
            # Ask for enough nodes that some have no worker, no launch in progress and no recent failure.
            limit=2 * self.role.count + len(self._failures),
            excluded_nodes=tuple(sorted({*self._failures.nodes_in_backoff(now), *port_in_use_on})),
            only_node=view.isolated_node_id,
            in_place_candidates=tuple(sorted({claim.node_id for claim in claims})),
            outdated_claims=tuple(sorted(claims)),
            needs_speed_estimate=rollout.needs_speed_estimate and not self._on_demand.is_on_demand,
            needs_fast_gpu=rollout.gpu_affinity.is_required,
            is_for_update=rollout.is_in_progress,
        )

    def _place_missing_workers(self, search: CapacitySearch, free: FreeNodes, now: float) -> None:
        """Starts or stops workers, given the nodes that `search` has found `free`, unless it must first be repeated."""
        sets = self._tracker.worker_sets(now)
        planner = self._choose_planner(sets)

        # After failed starts, some of the free nodes are too risky to use.
        failed_nodes = self._failures.nodes_with_failed_loads()
        free = self._rollout.exclude_cpu_fallback(free, failed_nodes, now)
        if planner is plan_stop_first:
            free = exclude_failed_nodes_during_drain(free, sets, self.role, failed_nodes)

        outcome = self._record_search_outcome(search, free, sets, now)
        if self._change_search_criteria_if_needed(outcome, now, is_on_demand=planner is plan_on_demand):
            # The result is for the old criteria, so discard it, and search again at once.
            self._starter.reset_search_timers()
            return
        for action in planner(outcome):
            self._carry_out(action, sets, now)

    def _record_search_outcome(
        self, search: CapacitySearch, free: FreeNodes, sets: WorkerSets, now: float
    ) -> SearchOutcome:
        """Records the result of a search for free nodes, and bundles it with a snapshot of the service's state.

        The bundle has all that is needed to decide which workers to start or stop.
        """
        unchanged_s = self._starter.record_search_result(free, now)
        failures = self._failures.snapshot(now)
        return SearchOutcome(
            search=search,
            free=free,
            unchanged_s=unchanged_s,
            service=self._service,
            role=self.role,
            sets=sets,
            planned_distribution=self._starter.planned_distribution(sets, free),
            missing_count=self._missing_worker_count(sets),
            startable_count=self._startable_worker_count(sets),
            actors_in_grace=self._actors_in_grace,
            pending_starts=self._starter.summarize_pending_starts(now),
            failures=failures,
            is_updating=self.is_updating(now),
            update=self._rollout.progress(failures),
        )

    def _change_search_criteria_if_needed(self, outcome: SearchOutcome, now: float, *, is_on_demand: bool) -> bool:
        """Checks whether a search for free nodes has looked for the right nodes. Returns True if it must be repeated.

        Requests in the cluster's wait queue are cancelled if they would get a node that is no longer wanted.
        """
        search, free = outcome.search, outcome.free

        # A rolling update may now insist on a fast GPU, or may have given up waiting for one.
        affinity = self._rollout.gpu_affinity
        affinity.handle_search_result(search, free, outcome.unchanged_s, now)
        if affinity.is_required != search.needs_fast_gpu:
            self._starter.withdraw_starts(*self._starter.queued_starts)
            return True

        # The preferred racks may have had no free node for so long that other racks are allowed too.
        is_below_count = len(outcome.sets.replicas) < self.role.count
        if self._domain_filter.widen_search_if_timed_out(
            search, free, outcome.unchanged_s, is_below_count=is_below_count
        ):
            self._next_reconcile = _NextReconcile.SOON
            return True

        # An on-demand model may have better chances on nodes that the search has left out.
        if is_on_demand and not self._on_demand.record_search_and_decide_whether_to_load(free, now):
            self._starter.withdraw_starts(*self._starter.queued_starts)
            return True
        return False

    def _carry_out(self, action: PlannedAction, sets: WorkerSets, now: float) -> None:
        """Hands one planned start, stop or log entry to the component that tracks it and passes it on to the caller."""
        label = self._spread_moves.label_for_new_worker(sets)
        match action:
            case StartOnNode(node_id, node_name):
                self._starter.begin_start(node_id, node_name, CapacitySearch(), now, label)
            case QueueStart(search):
                self._starter.begin_start(node_id=None, node=None, search=search, now=now, label=label)
            case StopOldWorker(observed, cause):
                self._stopper.stop_worker(observed, cause, now)
            case ReplaceInPlace(observed, cause):
                self._rollout.record_in_place_stop(now)
                self._stopper.stop_worker(observed, cause, now)
            case LogIfChanged(topic, event, state):
                self._outbox.log_if_changed(topic, event, state)
            case SupervisorEvent():
                self._outbox.add(action)

    def _recently_failed_nodes(self) -> set[str]:
        return {*self._failures.nodes_with_failed_loads(), *self._failures.penalized_nodes()}

    def _move_to_faster_gpu_if_due(self, free: FreeNodes, now: float) -> None:
        """Begins to move a slow worker to a faster GPU, if one of the free nodes has been available for long enough."""
        failed_nodes = self._recently_failed_nodes()
        node_id = self._gpu_moves.choose_move_target(free, self._tracker.worker_sets(now), failed_nodes, now)
        if node_id is None:
            return
        node_name = free.names_by_id[node_id]

        if self.role.stops_first:
            # This service must never run two workers side by side, so only stop the slow one now. A later pass will
            # find a worker missing, and start a new one.
            only_target = free._replace(names_by_id={node_id: node_name})
            movable = workers_replaceable_on_free_nodes(self._gpu_moves.slow_workers, only_target)
            for observed in choose_next_to_stop(movable, self.role):
                self._stopper.stop_worker(observed, StopCause.BEFORE_MOVE, now)
            return

        # Start an extra worker on the faster GPU. The slow worker is stopped as surplus once the new one is stable.
        self._starter.begin_start(node_id, node_name, CapacitySearch(), now)
        if self._gpu_moves.needs_fast_gpu:
            self._outbox.log(f"starts a worker on {node_name}, to move to a faster GPU")
        else:
            self._outbox.log(f"starts a worker on {node_name}, to move the model from the CPU to a GPU")

    def _has_running_timers(self, sets: WorkerSets, view: ServiceView, now: float) -> bool:
        """Returns True if a decision could change merely because time passes, so that the caller must keep polling.

        It ignores the timers for searches, which `next_reconcile_time` handles separately.
        """
        is_starting_or_stopping = self._starter.placed_starts or view.vacating_nodes or view.lingering_claims
        if is_starting_or_stopping:
            return True
        if self.is_updating(now) or self._on_demand.is_start_delayed(now):
            return True

        # A worker or supervisor that is suspected dead drops out of the view after a while, and no event reports that.
        if any(listed.state == "suspect" for listed in (*view.workers, *view.supervisors)):
            return True

        # An on-demand worker on slow hardware qualifies for a move to a faster GPU after a minute of continuous use.
        slow_workers = [observed for observed in sets.current if observed.speed < SpeedClass.GPU]
        if view.has_requests and any(not observed.has_repeat_use for observed in slow_workers):
            return True

        # Timers also run for each worker that is not yet stable, is unhealthy, is being replaced, or is surplus.
        healthy = [observed for observed in sets.current if observed.is_serving and observed.is_stable]
        return len(healthy) < len(self._tracker.observed_workers) or len(healthy) > self.role.count


def _is_worker_stopping(view: ServiceView, sets: WorkerSets) -> bool:
    """Returns True if a worker has been told to stop, or has stopped serving, but still holds its resources."""
    return bool(sets.stopping or view.vacating_nodes or view.actors_in_grace or view.lingering_claims)
