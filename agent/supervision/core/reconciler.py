"""`Reconciler`: decides which workers to start and to stop. A view and the time come in, and actions go out.

It does no I/O and reads no clock, so that `loop` and the simulator run the same code. Supervisors exchange no messages.
Each works from its own node's view, and all choose a surplus by one rule, so an overlap corrects itself.

A worker is a command, or an *actor* that a user's function starts in a runtime such as Ray. It is *proven* once it has
been ready for 10 s. An update is *on trial* until its first worker is proven, and can be given up until then.

Theory of operation
-------------------

Each call of `reconcile` reconciles the service once, in these steps:

1. Decide if the view can be trusted (`isolation`). Without its agent, a supervisor does nothing. If its node reaches
   no other node, it does nothing for 10 s, and then manages only that node's workers.
2. Follow the view: which supervisor is active (`roles`), what has become of each worker and start (`worker_tracker`),
   how far an update is (`rollout`), and if a request needs an on-demand worker (`on_demand`).
3. Stop the needless and the failed workers (`stopper`).
4. Count the missing workers, and set `pending_search` to ask for free nodes. If none is missing, the search may be for
   a faster GPU instead (`gpu_moves`). Placement rules leave some racks out of the search (`domains`).

The caller then passes the answer to `handle_search_result`, where one of the `planners` starts workers. A standby takes
steps 1 and 2 only, until the number of workers has been wrong for 30 s.

Each worker is in one of five sets (`worker_sets`):

    set       the worker has                                counts  it is stopped
    stopping  been told to stop                             no      again after 10 s, unless it is needed by then
    late      not become ready within the start time        no      at once
    retiring  a draining node, a faulty GPU, a near time    no      when its replacement serves, or when it has failed
              limit, or 30 s of silence                             its health check for too long
    outdated  another revision, during an update            yes     as a surplus, or to free capacity for its successor
    current   none of these                                 yes     as a surplus

Workers are started until enough of them count. With `--stop-first`, a worker is stopped where its replacement would
otherwise be started. An on-demand service misses its worker only while a request needs it.

Doubt holds back stops, but not starts. While gossip suspects a worker's node, that worker still counts, and all stops
in the table wait, because the suspect worker may be dead. An isolated supervisor stops no healthy worker while it knows
of workers elsewhere. Only a given-up update stops its unproven workers regardless.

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
from .domains import DomainFilter, workers_with_node_for_successor
from .events import ActionOutbox, SupervisorAction, warning_event
from .gpu_moves import GpuMoveController
from .isolation import IsolationTracker
from .node_failures import NodeFailureTracker
from .on_demand import OnDemandController
from .planners import DefaultPlanner, OnDemandPlanner, Planner, PlannerComponents, SearchOutcome, StopFirstPlanner
from .roles import SupervisorRole
from .rollout import RollingUpdate
from .start_origins import NO_ORIGINS, StartOrigins
from .starter import WorkerStarter
from .stop_first import StopFirstGate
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
)
from .worker_sets import ObservedWorker, WorkerSets, distribution_of
from .worker_tracker import WorkerTracker

if TYPE_CHECKING:
    from ...client.values import Label, Worker

# Seconds between two calls of `reconcile` while something is under way, such as a start, a proof or an update.
RECONCILE_SECONDS = 0.25
# Limit of the nodes that are watched for a move.
_MOVE_SEARCH_LIMIT = 16


class _NextReconcile(enum.Enum):
    """The time at which `reconcile` is due next, if the view stays the same."""

    SOON = "a timer runs, or an action is under way"
    AT_SEARCH_FOR_START = "workers are missing, and only free capacity can change that"
    AT_SEARCH_FOR_MOVE = "the service is in order; without a worker that could move, that is never"


class Reconciler:
    """One supervisor, known as `own_instance`. Call `reconcile` at each change, and at `next_reconcile_time`.

    If `pending_search` is set afterwards, answer it with `handle_search_result`. The free nodes are a second step,
    because finding them costs much more than listing the workers. These methods, `handle_start_failure` and
    `handle_view_unavailable` return the actions to carry out.
    """

    def __init__(self, own_instance: str, service: ServiceSpec, revision: Revision | None = None) -> None:
        self._service = service
        self._outbox = ActionOutbox()
        self.role: SupervisorRole = SupervisorRole(own_instance, service, revision, self._outbox)
        self._isolation = IsolationTracker(self._outbox)
        self._failures = NodeFailureTracker(service.count)
        self._starter = WorkerStarter(self._failures, self._outbox)
        self._rollout = RollingUpdate(self.role, self._outbox)
        self._domain_filter = DomainFilter()
        self._mover = GpuMoveController(self.role, self._outbox)
        self._on_demand = OnDemandController(service.idle_seconds, self._failures, self._rollout.record_worker_failure)
        self._stop_first = StopFirstGate(self.role, self._outbox)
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
        self._planner_parts = PlannerComponents(
            service=service,
            role=self.role,
            outbox=self._outbox,
            failures=self._failures,
            starter=self._starter,
            stopper=self._stopper,
            rollout=self._rollout,
            stop_first=self._stop_first,
            on_demand=self._on_demand,
        )
        self.pending_search: CapacitySearch | None = None
        """The free nodes that the latest `reconcile` asks for, if any."""
        self._next_reconcile = _NextReconcile.SOON
        self._actors_in_grace = 0
        """In the latest view, the number of stopped actors that may still keep their claims, to save their state."""

    def reconcile(
        self, full_view: ServiceView, now: float, origins: StartOrigins = NO_ORIGINS
    ) -> list[SupervisorAction]:
        """Reconciles the service with its node's view."""
        self.pending_search = None
        self._next_reconcile = _NextReconcile.SOON

        # 1. Decide how far the view can be trusted. A worker is needless only if all the others surely live.
        view = self._trusted_view(full_view, now)
        if view is None:
            return self._outbox.take_actions()
        has_suspects = any(worker.state == "suspect" for worker in view.workers)
        has_unreachable = len(view.workers) < len(full_view.workers)
        all_workers_alive = not has_suspects and not has_unreachable

        # 2. Follow the view.
        self._update_components(view, origins, now, all_workers_alive=all_workers_alive)
        if self.role.is_aborted:
            self._clean_up_aborted_update(now)
            return self._outbox.take_actions()

        # 3. Stop workers.
        sets = self._tracker.worker_sets(now)
        stops = self._workers_to_stop(sets, view, now, all_workers_alive=all_workers_alive, has_suspects=has_suspects)
        missing = 0
        if self._should_manage_workers(sets, now, has_surplus=bool(stops)):
            missing = self._missing_worker_count(sets)
            for observed, cause in stops.items():
                self._stopper.stop_worker(observed, cause, now)

        # 4. Ask for free nodes.
        sets = self._tracker.worker_sets(now)
        self._domain_filter.update_from_workers(sets, self.role.count, view.unavailable_nodes)
        self._update_mover(missing, sets, may_stop=all_workers_alive and not view.lingering_claims)
        self._plan_search(missing, sets, view, now)

        actions = self._outbox.take_actions()
        # A standby that leaves missing workers to the active supervisor has a timer too.
        is_quiet = (
            not actions
            and missing == self._missing_worker_count(sets)
            and not self._has_running_timers(sets, full_view, now)
        )
        if is_quiet and missing:
            self._next_reconcile = _NextReconcile.AT_SEARCH_FOR_START
        elif is_quiet:
            self._next_reconcile = _NextReconcile.AT_SEARCH_FOR_MOVE
        return actions

    def handle_search_result(self, free: FreeNodes, now: float) -> list[SupervisorAction]:
        """Takes the answer to `pending_search`, and starts missing workers or a move."""
        if self.pending_search is None:
            return []
        if free.names_by_id:
            self._next_reconcile = _NextReconcile.SOON
        if self.pending_search.is_for_move:
            self._begin_move_if_due(free, now)
        else:
            self._place_missing_workers(self.pending_search, free, now)
        return self._outbox.take_actions()

    def handle_start_failure(self, start_number: int, failure: StartFailure, now: float) -> list[SupervisorAction]:
        """Takes the failure of the `StartWorker` with this number."""
        is_queued = any(start.number == start_number for start in self._starter.queued_starts)
        has_failed_before_a_node = not (failure.is_refusal or failure.job or failure.node_id)
        if is_queued and has_failed_before_a_node:
            self._rollout.gpu_affinity.handle_queued_start_failure()
        self._tracker.handle_start_failure(start_number, failure, now)
        return self._outbox.take_actions()

    def handle_view_unavailable(self, reason: str) -> list[SupervisorAction]:
        """Takes the place of `reconcile` while the agent gives no view. Open starts stay open."""
        self._isolation.handle_view_unavailable(reason)
        self.pending_search = None
        self._next_reconcile = _NextReconcile.SOON
        return self._outbox.take_actions()

    def next_reconcile_time(self, now: float) -> float:
        """Returns when `reconcile` is due if the view stays the same. That is never, while all is in order."""
        soon = now + RECONCILE_SECONDS
        match self._next_reconcile:
            case _NextReconcile.SOON:
                return soon
            case _NextReconcile.AT_SEARCH_FOR_START:
                return max(soon, self._starter.next_search_at)
            case _NextReconcile.AT_SEARCH_FOR_MOVE:
                return max(soon, self._mover.next_search_at)

    def labels_to_publish(self, now: float) -> dict[str, Label]:
        """Returns what this supervisor tells the cluster."""
        sets = self._tracker.worker_sets(now)
        labels = self.role.labels
        if sets.outdated or (self._rollout.is_in_progress and self.role.revision.is_canary):
            labels[OUTDATED] = len(sets.outdated)
        labels |= self._on_demand.phase_labels(sets, now)
        if self._rollout.gpu_affinity.is_required:
            labels[AWAITS_FAST_GPU] = True
        if self._domain_filter.is_waiting_for_vacated_domain:
            labels[AWAITS_DOMAIN] = True
        return {**labels, **self._mover.labels}

    @property
    def min_ready_workers(self) -> int:
        """The number of ready workers with which the service is in order."""
        if self._on_demand.is_on_demand:
            return 0
        return self.role.count

    def is_updating(self, now: float) -> bool:
        return (
            self.role.revision.is_canary
            or self._rollout.is_in_progress
            or bool(self._tracker.worker_sets(now).outdated)
        )

    def ready_workers(self, now: float) -> tuple[Worker, ...]:
        """Returns the ready workers that stay."""
        return tuple(
            observed.worker for observed in self._tracker.worker_sets(now).current if observed.worker.state == "ready"
        )

    def worker_nodes_and_penalized_nodes(self, now: float) -> tuple[list[str], list[str]]:
        """Returns the node of each worker, once all are proven, and the nodes to which no replacement would go."""
        proven = [observed.worker.node_id for observed in self._tracker.worker_sets(now).current if observed.is_stable]
        if not self.role.is_active or len(proven) != self.role.count:
            proven = []
        return proven, self._failures.penalized_nodes()

    def vanished_workers(self, listed_workers: Sequence[Worker]) -> list[Worker]:
        """Returns the workers of the last view that are not among these."""
        listed = {(worker.node_id, worker.instance) for worker in listed_workers}
        return [observed.worker for key, observed in self._tracker.observed_workers.items() if key not in listed]

    def nodes_with_start_or_lost_worker(self, workers: Sequence[Worker]) -> set[str]:
        """Returns the ids of the nodes that have an open start, or that have lost a worker."""
        return {
            each.node_id for each in (*self.vanished_workers(workers), *self._starter.placed_starts) if each.node_id
        }

    def _trusted_view(self, view: ServiceView, now: float) -> ServiceView | None:
        """Returns the part of the view to act on, if any. Withdraws the starts that an isolation makes pointless."""
        starter = self._starter
        here = view.isolated_node_id
        if self._isolation.has_connectivity_changed(view):
            # The time before the change must count for no timer, and a queued start waits for the wrong nodes now.
            self.role.reset_assist_timer()
            self._stopper.reset_surplus_timers()
            starter.reset_search_timers()
            starter.withdraw_starts(*(start for start in starter.queued_starts if start.search.only_node != here))
        self._isolation.update_from_view(view, now)
        if here is not None:
            elsewhere = [start for start in starter.placed_starts if start.node_id != here]
            starter.withdraw_starts(*elsewhere, unavailability=NodeUnavailability.UNREACHABLE)
        return self._isolation.trusted_view(
            view, worker_nodes=(node_id for node_id, _ in self._tracker.observed_workers)
        )

    def _update_components(
        self, view: ServiceView, origins: StartOrigins, now: float, *, all_workers_alive: bool
    ) -> None:
        """Brings each part up to date with the view. The later parts read what the earlier ones have concluded."""
        if users := " and ".join(view.other_users):
            text = f"this name is also used by {users}; their workers are not counted, but clients can find them"
            self._outbox.log_if_changed("users", warning_event(text))
        self._failures.drop_expired_records(now)
        self.role.update_from_view(view)

        if view.actors_in_grace < self._actors_in_grace:  # an actor's capacity has just become free
            self._starter.reset_search_timers()
        self._actors_in_grace = view.actors_in_grace
        self._starter.update_from_view(view.handovers, view.topology, now)
        self._tracker.update_workers(view, origins, now)
        self._tracker.withdraw_stale_starts(view, now)
        self._stopper.revoke_lost_stops(now)

        sets = self._tracker.worker_sets(now)
        self._stop_first.update_from_view(view, may_stop=all_workers_alive)
        self._rollout.update_from_workers(
            sets, now, has_unlisted_claims=self._has_unlisted_claims(view, origins, now), may_stop=all_workers_alive
        )
        if not self.role.is_aborted:
            self._on_demand.update_demand(view, self.role, sets, now, is_updating=self.is_updating(now))

    def _has_unlisted_claims(self, view: ServiceView, origins: StartOrigins, now: float) -> bool:
        """Returns True while a worker stops, or loads before it has published anything."""
        if view.vacating_nodes or view.actors_in_grace or view.lingering_claims:
            return True
        starter = self._starter
        loading = [
            each for each in starter.placed_starts + starter.queued_starts if each.number in origins.granted_starts
        ]
        return any(starter.seconds_pending(each, now) < self._service.start_timeout_s for each in loading)

    def _clean_up_aborted_update(self, now: float) -> None:
        """Takes back what a given-up update has begun. Its workers would keep the capacity from the earlier command."""
        sets = self._tracker.worker_sets(now)
        self._starter.withdraw_starts(*self._starter.placed_starts, *self._starter.queued_starts)
        for observed in sets.timed_out + sets.retiring + sets.current:
            if observed.revision.rank == self.role.revision.rank and not observed.is_stable:
                self._stopper.stop_worker(observed, StopCause.UPDATE_ABORTED, now)

    def _workers_to_stop(
        self, sets: WorkerSets, view: ServiceView, now: float, *, all_workers_alive: bool, has_suspects: bool
    ) -> dict[ObservedWorker, StopCause]:
        """Returns the workers to stop now, each with its cause."""
        needless: dict[ObservedWorker, StopCause] = {}
        if all_workers_alive:
            needless = sets.surplus_workers(self.role)
            if self._on_demand.is_on_demand and not view.has_requests:  # the next request starts a worker elsewhere
                needless |= {
                    observed: observed.retirement_cause for observed in sets.retiring if observed.retirement_cause
                }
        stops = self._stopper.debounce_surplus(needless, now)
        if not has_suspects:
            stops |= self._stopper.failed_workers_to_stop(sets, now, has_starts=bool(self._starter.placed_starts))
        return stops

    def _should_manage_workers(self, sets: WorkerSets, now: float, *, has_surplus: bool) -> bool:
        """Returns True if this supervisor is active, or a standby that has stepped in."""
        missing = self._missing_worker_count(sets)
        # During a load or an update, the active supervisor is evidently at work.
        is_short = missing > 0 and not sets.loading and not sets.outdated
        is_complete = not missing and not sets.loading and len(self._tracker.observed_workers) <= self.role.count
        # With --stop-first, a vacancy is in order until the old claim ends. Otherwise both would start a successor.
        awaits_old_claim = (
            self._stop_first.is_predecessor_stopping(sets)
            and not has_surplus
            and not self._startable_worker_count(sets)
        )
        return self.role.should_manage_workers(
            now, is_below_count=is_short, has_surplus=has_surplus, is_converged=is_complete or awaits_old_claim
        )

    def _missing_worker_count(self, sets: WorkerSets) -> int:
        """Returns how many more workers the service wants. Open starts are not subtracted."""
        if self._rollout.has_canary_failed_twice:
            return 0
        if self._on_demand.is_on_demand and not self._on_demand.wants_worker:
            return 0
        vacancies = self.role.count - len(sets.replicas)
        if vacancies == 0 and self._rollout.wants_surge:  # the next step of an update goes above the count
            return 1
        return max(0, vacancies)

    def _startable_worker_count(self, sets: WorkerSets) -> int:
        """Returns how many of the missing workers `--stop-first` lets start now."""
        return self._stop_first.startable_worker_count(self._missing_worker_count(sets), sets)

    def _choose_planner(self, sets: WorkerSets) -> Planner:
        if self.role.stops_first and not self._startable_worker_count(sets):
            return StopFirstPlanner(self._planner_parts)
        if self._on_demand.is_on_demand:
            return OnDemandPlanner(self._planner_parts)
        return DefaultPlanner(self._planner_parts)

    def _update_mover(self, missing: int, sets: WorkerSets, *, may_stop: bool) -> None:
        # With --stop-first, a move has neither a worker nor a start for a while.
        has_starts = bool(self._starter.placed_starts) or (self.role.stops_first and missing > 0)
        self._mover.update_from_workers(
            sets, has_starts=has_starts, may_stop=may_stop, is_on_demand=self._on_demand.is_on_demand
        )

    def _plan_search(self, missing: int, sets: WorkerSets, view: ServiceView, now: float) -> None:
        """Withdraws the starts that are not needed, and sets `pending_search` if free nodes are."""
        starter = self._starter
        wanted = missing
        if self.role.stops_first:
            startable = self._stop_first.startable_worker_count(missing, sets)
            starter.withdraw_surplus_starts(startable, starter.placed_starts + starter.queued_starts)
            # Before the next old worker is stopped, a search must show that its successor has a node.
            looks_ahead = not startable and self._stop_first.may_stop_next_worker(sets)
            if not looks_ahead:
                wanted = startable

        if not wanted and self._mover.is_moving:  # a move's start is above the count
            starter.withdraw_surplus_starts(1, starter.placed_starts)
        else:
            starter.withdraw_surplus_starts(wanted, starter.placed_starts)
        taken = self._nodes_with_port_in_use(view)
        starter.withdraw_starts(
            *(start for start in starter.queued_starts if not taken.issubset(start.search.excluded_nodes))
        )
        starter.withdraw_starts_with_stale_domains(sets)

        if not wanted:
            self._stop_searching(sets)
            if now >= self._mover.next_search_at:
                self.pending_search = self._build_move_search(sets, view, taken)
        elif wanted > len(starter.placed_starts) and starter.may_search(now):
            search = self._choose_planner(sets).restrict_search(self._build_start_search(sets, view, taken, now))
            vacancies = self.role.count - len(sets.replicas) - len(starter.placed_starts)
            search = self._domain_filter.restrict_search(search, sets, starter.planned_distribution(sets), vacancies)
            starter.withdraw_starts(
                *(
                    start
                    for start in starter.queued_starts
                    if not start.search.crowded_domains <= search.crowded_domains
                )
            )
            self.pending_search = search

    def _nodes_with_port_in_use(self, view: ServiceView) -> set[str]:
        """With a fixed port, returns the nodes on which a worker starts, runs or drains."""
        if not self._service.one_per_node:
            return set()
        return {*view.vacating_nodes, *(each.node_id or "" for each in (*view.workers, *self._starter.placed_starts))}

    def _stop_searching(self, sets: WorkerSets) -> None:
        # A queued start keeps its turn while a node gets another try, because that will probably fail again.
        is_retrying = any(self._failures.consecutive_failures(observed.worker.node_id) for observed in sets.loading)
        if not is_retrying or self.role.is_outdated:
            self._starter.withdraw_starts(*self._starter.queued_starts)
        self._starter.reset_search_timers()
        self._outbox.reset_topic("capacity")

    def _build_move_search(self, sets: WorkerSets, view: ServiceView, port_in_use_on: set[str]) -> CapacitySearch:
        staying = distribution_of(
            [observed for observed in sets.current if observed not in self._mover.slow_workers], {}
        )
        return CapacitySearch(
            limit=_MOVE_SEARCH_LIMIT,
            excluded_nodes=tuple(sorted(port_in_use_on)),
            only_node=view.isolated_node_id,
            is_for_move=True,
            needs_fast_gpu=self._mover.needs_fast_gpu,
            taken_domains=frozenset(staying.by_anti_affinity_domain),
            workers_per_domain=tuple(sorted(staying.by_spread_domain.items())),
        )

    def _build_start_search(
        self, sets: WorkerSets, view: ServiceView, port_in_use_on: set[str], now: float
    ) -> CapacitySearch:
        rollout = self._rollout
        clearable: set[str] = set()
        if (
            view.vacating_nodes or view.actors_in_grace or view.lingering_claims or sets.stopping
        ):  # capacity is about to become free
            self._starter.reset_no_capacity_timer()
        elif rollout.wants_surge and not self._starter.placed_starts:  # without capacity, the step may be done in place
            clearable = {observed.worker.node_id for observed in sets.outdated}
        return CapacitySearch(
            # So many surely include enough nodes without a worker, a start or a failure.
            limit=2 * self.role.count + len(self._failures),
            excluded_nodes=tuple(sorted({*self._failures.nodes_in_backoff(now), *port_in_use_on})),
            only_node=view.isolated_node_id,
            in_place_candidates=tuple(sorted(clearable)),
            needs_speed_estimate=rollout.needs_speed_estimate and not self._on_demand.is_on_demand,
            needs_fast_gpu=rollout.gpu_affinity.is_required,
            is_for_update=rollout.is_in_progress,
        )

    def _place_missing_workers(self, search: CapacitySearch, free: FreeNodes, now: float) -> None:
        sets = self._tracker.worker_sets(now)
        planner = self._choose_planner(sets)
        free = self._rollout.exclude_cpu_fallback(free, self._failures.nodes_with_failed_loads(), now)
        free = planner.filter_free_nodes(free, sets)
        unchanged_s = self._starter.record_search_result(free, now)

        # The answer can show that an update must search for fast GPUs only, or may cease to. It then searches again.
        affinity = self._rollout.gpu_affinity
        affinity.handle_search_result(search, free, unchanged_s, now)
        if affinity.is_required != search.needs_fast_gpu:
            self._starter.withdraw_starts(*self._starter.queued_starts)
            self._starter.reset_search_timers()
            return

        if self._domain_filter.widen_search_if_timed_out(
            search, free, unchanged_s, is_below_count=len(sets.replicas) < self.role.count
        ):
            self._starter.reset_search_timers()
            self._next_reconcile = _NextReconcile.SOON
            return

        outcome = SearchOutcome(
            search=search,
            free=free,
            unchanged_s=unchanged_s,
            sets=sets,
            missing_count=self._missing_worker_count(sets),
            startable_count=self._startable_worker_count(sets),
            actors_in_grace=self._actors_in_grace,
            is_updating=self.is_updating(now),
        )
        planner.start_or_stop_workers(outcome, now)

    def _begin_move_if_due(self, free: FreeNodes, now: float) -> None:
        failed = self._failures.nodes_with_failed_loads().union(self._failures.penalized_nodes())
        node_id = self._mover.choose_move_target(free, self._tracker.worker_sets(now), failed, now)
        if node_id is None:
            return
        node = free.names_by_id[node_id]
        if self.role.stops_first:  # the vacancy is then filled like any other
            movable = workers_with_node_for_successor(
                self._mover.slow_workers, free._replace(names_by_id={node_id: node})
            )
            for observed in self._stop_first.choose_next_to_stop(movable):
                self._stopper.stop_worker(observed, StopCause.BEFORE_MOVE, now)
            return
        self._starter.begin_start(node_id, node, CapacitySearch(), now)
        if self._mover.needs_fast_gpu:
            self._outbox.log(f"starts a worker on {node}, to move to a faster GPU")
        else:
            self._outbox.log(f"starts a worker on {node}, to move the model from the CPU to a GPU")

    def _has_running_timers(self, sets: WorkerSets, view: ServiceView, now: float) -> bool:
        """Returns True if time alone can change a decision, apart from the searches."""
        if self._starter.placed_starts or view.vacating_nodes or view.lingering_claims:
            return True
        if self.is_updating(now) or self._on_demand.is_start_delayed(now):
            return True
        # A suspect row is left out of the view after some time, without an event.
        if any(each.state == "suspect" for each in (*view.workers, *view.supervisors)):
            return True
        # An on-demand worker on slow hardware earns its move after a minute of use.
        if view.has_requests and any(
            observed.speed < SpeedClass.GPU and not observed.has_repeat_use for observed in sets.current
        ):
            return True
        steady = sum(observed.is_serving and observed.is_stable for observed in sets.current)
        return steady < len(self._tracker.observed_workers) or steady > self.role.count
