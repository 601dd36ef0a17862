"""`Supervision`: decides which workers to start and to stop. A view and the time come in, and actions go out.

It does no I/O and reads no clock, so that `loop` and the simulator run the same code. Supervisors exchange no messages.
Each works from its own node's view, and all choose a surplus by one rule, so an overlap corrects itself.

A worker is a command, or an *actor* that a user's function starts in a runtime such as Ray. It is *proven* once it has
been ready for 10 s. An update is *on trial* until its first worker is proven, and can be given up until then.

Theory of operation
-------------------

Each call of `observe` reconciles the service once, in these steps:

1. Decide if the view can be trusted (`isolation`). Without its agent, a supervisor does nothing. If its node reaches
   no other node, it does nothing for 10 s, and then manages only that node's workers.
2. Follow the view: which supervisor is active (`roles`), what has become of each worker and start (`worker_tracker`),
   how far an update is (`rollout`), and if a request needs an on-demand worker (`on_demand`).
3. Stop the needless and the failed workers (`stopper`).
4. Count the missing workers, and set `search` to ask for free nodes. If none is missing, the search may be for a
   faster GPU instead (`gpu_moves`). Placement rules leave some racks out of the search (`domains`).

The caller then passes the answer to `place`, where one of the `planners` starts workers. A standby takes steps 1 and 2
only, until the number of workers has been wrong for 30 s.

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
from .domains import DomainGuard, with_free_successor
from .events import ActionOutbox, SupervisorAction, warning
from .gpu_moves import Mover
from .isolation import ClusterContact
from .node_failures import FailureMemory
from .on_demand import Waker
from .planners import OnDemandPlanner, Planner, PlannerParts, SearchOutcome, StopFirstPlanner, UsualPlanner
from .roles import Role
from .rollout import Rollout
from .start_origins import NO_ORIGINS, Origins
from .starter import Starter
from .stop_first import StopFirst
from .stopper import Stopper
from .values import CapacitySearch, Cause, FreeNodes, NodeClosure, Revision, Service, StartFailure, WorkersView
from .worker_sets import ObservedWorker, WorkerSets, occupancy_of
from .worker_tracker import Follower

if TYPE_CHECKING:
    from ...client.values import Label, Worker

# Seconds between two calls of `observe` while something is under way, such as a start, a proof or an update.
RECONCILE_SECONDS = 0.25
# Limit of the nodes that are watched for a move.
_WATCHED_NODES = 16


class _NextDue(enum.Enum):
    """The time at which `observe` is due next, if the view stays the same."""

    SOON = "a timer runs, or an action is under way"
    AT_SEARCH_FOR_START = "workers are missing, and only free capacity can change that"
    AT_SEARCH_FOR_MOVE = "the service is in order; without a worker that could move, that is never"


class Supervision:
    """One supervisor, which others see as the instance `me`. Call `observe` at each change, and at `next_reconcile`.

    If `search` is set afterwards, answer it with `place`. The free nodes are a second step, because finding them costs
    much more than listing the workers. These methods, `start_failed` and `blind` return the actions to carry out.
    """

    def __init__(self, me: str, service: Service, revision: Revision | None = None) -> None:
        self._service = service
        self._outbox = ActionOutbox()
        self.role: Role = Role(me, service, revision, self._outbox)
        self._contact = ClusterContact(self._outbox)
        self._failures = FailureMemory(service.count)
        self._starter = Starter(self._failures, self._outbox)
        self._rollout = Rollout(self.role, self._outbox)
        self._domains = DomainGuard()
        self._mover = Mover(self.role, self._outbox)
        self._waker = Waker(service.idle_seconds, self._failures, self._rollout.failed)
        self._stop_first = StopFirst(self.role, self._outbox)
        self._follower = Follower(
            self.role, self._outbox, self._failures, self._starter, self._rollout, self._waker, service.start_seconds
        )
        self._stopper = Stopper(self.role, self._outbox, self._follower, service.start_seconds)
        self._planner_parts = PlannerParts(
            service=service,
            role=self.role,
            outbox=self._outbox,
            failures=self._failures,
            starter=self._starter,
            stopper=self._stopper,
            rollout=self._rollout,
            stop_first=self._stop_first,
            waker=self._waker,
        )
        self.search: CapacitySearch | None = None
        """The free nodes that the latest `observe` asks for, if any."""
        self._next_due = _NextDue.SOON
        self._actors_in_grace = 0
        """In the latest view, the number of stopped actors that may still keep their claims, to save their state."""

    def observe(self, whole: WorkersView, now: float, origins: Origins = NO_ORIGINS) -> list[SupervisorAction]:
        """Reconciles the service with its node's view."""
        self.search = None
        self._next_due = _NextDue.SOON

        # 1. Decide how far the view can be trusted. A worker is needless only if all the others surely live.
        view = self._trusted_part(whole, now)
        if view is None:
            return self._outbox.take()
        has_suspects = any(worker.state == "suspect" for worker in view.workers)
        has_unreachable = len(view.workers) < len(whole.workers)
        is_sure = not has_suspects and not has_unreachable

        # 2. Follow the view.
        self._follow(view, origins, now, is_sure=is_sure)
        if self.role.is_given_up:
            self._abandon_update(now)
            return self._outbox.take()

        # 3. Stop workers.
        sets = self._follower.sets(now)
        stops = self._due_stops(sets, view, now, is_sure=is_sure, has_suspects=has_suspects)
        missing = 0
        if self._acts(sets, now, has_surplus=bool(stops)):
            missing = self._missing(sets)
            for observed, cause in stops.items():
                self._stopper.stop(observed, cause, now)

        # 4. Ask for free nodes.
        sets = self._follower.sets(now)
        self._domains.follow(sets, self.role.count, view.closed)
        self._follow_moves(missing, sets, may_stop=is_sure and not view.old_claims)
        self._plan_search(missing, sets, view, now)

        actions = self._outbox.take()
        # A standby that leaves missing workers to the active supervisor has a timer too.
        is_quiet = not actions and missing == self._missing(sets) and not self._has_timers(sets, whole, now)
        if is_quiet and missing:
            self._next_due = _NextDue.AT_SEARCH_FOR_START
        elif is_quiet:
            self._next_due = _NextDue.AT_SEARCH_FOR_MOVE
        return actions

    def place(self, free: FreeNodes, now: float) -> list[SupervisorAction]:
        """Takes the answer to `search`, and starts missing workers or a move."""
        if self.search is None:
            return []
        if free.names:
            self._next_due = _NextDue.SOON
        if self.search.is_for_move:
            self._place_move(free, now)
        else:
            self._place_missing(self.search, free, now)
        return self._outbox.take()

    def start_failed(self, number: int, failure: StartFailure, now: float) -> list[SupervisorAction]:
        """Takes the failure of the `StartWorker` with this number."""
        is_queued = any(start.number == number for start in self._starter.queued)
        has_failed_before_a_node = not (failure.is_refusal or failure.job or failure.node_id)
        if is_queued and has_failed_before_a_node:
            self._rollout.affinity.queued_start_failed()
        self._follower.start_failed(number, failure, now)
        return self._outbox.take()

    def blind(self, reason: str) -> list[SupervisorAction]:
        """Takes the place of `observe` while the agent gives no view. Open starts stay open."""
        self._contact.lose_view(reason)
        self.search = None
        self._next_due = _NextDue.SOON
        return self._outbox.take()

    def next_reconcile(self, now: float) -> float:
        """Returns when `observe` is due if the view stays the same. That is never, while all is in order."""
        soon = now + RECONCILE_SECONDS
        match self._next_due:
            case _NextDue.SOON:
                return soon
            case _NextDue.AT_SEARCH_FOR_START:
                return max(soon, self._starter.next_search)
            case _NextDue.AT_SEARCH_FOR_MOVE:
                return max(soon, self._mover.next_search)

    def labels(self, now: float) -> dict[str, Label]:
        """Returns what this supervisor tells the cluster."""
        sets = self._follower.sets(now)
        labels = self.role.labels
        if sets.outdated or (self._rollout.is_under_way and self.role.revision.is_trial):
            labels[OUTDATED] = len(sets.outdated)
        labels |= self._waker.labels(sets, now)
        if self._rollout.affinity.is_required:
            labels[AWAITS_FAST_GPU] = True
        if self._domains.awaits_vacated:
            labels[AWAITS_DOMAIN] = True
        return {**labels, **self._mover.labels}

    @property
    def least_ready(self) -> int:
        """The number of ready workers with which the service is in order."""
        if self._waker.is_on_demand:
            return 0
        return self.role.count

    def is_updating(self, now: float) -> bool:
        return self.role.revision.is_trial or self._rollout.is_under_way or bool(self._follower.sets(now).outdated)

    def ready(self, now: float) -> tuple[Worker, ...]:
        """Returns the ready workers that stay."""
        return tuple(
            observed.worker for observed in self._follower.sets(now).current if observed.worker.state == "ready"
        )

    def spread(self, now: float) -> tuple[list[str], list[str]]:
        """Returns the node of each worker, once all are proven, and the nodes to which no replacement would go."""
        proven = [observed.worker.node_id for observed in self._follower.sets(now).current if observed.is_proven]
        if not self.role.is_active or len(proven) != self.role.count:
            proven = []
        return proven, self._failures.blamed_nodes()

    def gone(self, workers: Sequence[Worker]) -> list[Worker]:
        """Returns the workers of the last view that are not among these."""
        listed = {(worker.node_id, worker.instance) for worker in workers}
        return [observed.worker for key, observed in self._follower.observed.items() if key not in listed]

    def nodes_in_doubt(self, workers: Sequence[Worker]) -> set[str]:
        """Returns the ids of the nodes that have an open start, or that have lost a worker."""
        return {each.node_id for each in (*self.gone(workers), *self._starter.placed) if each.node_id}

    def _trusted_part(self, view: WorkersView, now: float) -> WorkersView | None:
        """Returns the part of the view to act on, if any. Withdraws the starts that an isolation makes pointless."""
        starter = self._starter
        here = view.isolated_on
        if self._contact.is_changed_by(view):
            # The time before the change must count for no timer, and a queued start waits for the wrong nodes now.
            self.role.rest()
            self._stopper.restart_timers()
            starter.forget_searches()
            starter.withdraw(*(start for start in starter.queued if start.within.only != here))
        self._contact.follow(view, now)
        if here is not None:
            elsewhere = [start for start in starter.placed if start.node_id != here]
            starter.withdraw(*elsewhere, closure=NodeClosure.OUT_OF_REACH)
        return self._contact.trusted_part(view, worker_nodes=(node_id for node_id, _ in self._follower.observed))

    def _follow(self, view: WorkersView, origins: Origins, now: float, *, is_sure: bool) -> None:
        """Brings each part up to date with the view. The later parts read what the earlier ones have concluded."""
        if users := " and ".join(view.other_users):
            text = f"this name is also used by {users}; their workers are not counted, but clients can find them"
            self._outbox.once("users", warning(text))
        self._failures.forget_old(now)
        self.role.choose(view)

        if view.stopping < self._actors_in_grace:  # an actor's capacity has just become free
            self._starter.forget_searches()
        self._actors_in_grace = view.stopping
        self._starter.follow(view.handovers, view.sites, now)
        self._follower.follow_workers(view, origins, now)
        self._follower.follow_starts(view, now)
        self._stopper.take_back_lost_stops(now)

        sets = self._follower.sets(now)
        self._stop_first.follow(view, may_stop=is_sure)
        self._rollout.follow(sets, now, is_vacating=self._has_unlisted_claims(view, origins, now), may_stop=is_sure)
        if not self.role.is_given_up:
            self._waker.follow(view, self.role, sets, now, is_updating=self.is_updating(now))

    def _has_unlisted_claims(self, view: WorkersView, origins: Origins, now: float) -> bool:
        """Returns True while a worker stops, or loads before it has published anything."""
        if view.vacating or view.stopping or view.old_claims:
            return True
        starter = self._starter
        loading = [each for each in starter.placed + starter.queued if each.number in origins.granted]
        return any(starter.age(each, now) < self._service.start_seconds for each in loading)

    def _abandon_update(self, now: float) -> None:
        """Takes back what a given-up update has begun. Its workers would keep the capacity from the earlier command."""
        sets = self._follower.sets(now)
        self._starter.withdraw(*self._starter.placed, *self._starter.queued)
        for observed in sets.late + sets.retiring + sets.current:
            if observed.revision.rank == self.role.revision.rank and not observed.is_proven:
                self._stopper.stop(observed, Cause.GIVEN_UP, now)

    def _due_stops(
        self, sets: WorkerSets, view: WorkersView, now: float, *, is_sure: bool, has_suspects: bool
    ) -> dict[ObservedWorker, Cause]:
        """Returns the workers to stop now, each with its cause."""
        needless: dict[ObservedWorker, Cause] = {}
        if is_sure:
            needless = sets.needless(self.role)
            if self._waker.is_on_demand and not view.is_used:  # the next request starts a worker elsewhere
                needless |= {observed: observed.retires_for for observed in sets.retiring if observed.retires_for}
        stops = self._stopper.steadily_needless(needless, now)
        if not has_suspects:
            stops |= self._stopper.failed(sets, now, has_starts=bool(self._starter.placed))
        return stops

    def _acts(self, sets: WorkerSets, now: float, *, has_surplus: bool) -> bool:
        """Returns True if this supervisor is active, or a standby that has stepped in."""
        missing = self._missing(sets)
        # During a load or an update, the active supervisor is evidently at work.
        is_short = missing > 0 and not sets.loading and not sets.outdated
        is_complete = not missing and not sets.loading and len(self._follower.observed) <= self.role.count
        # With --stop-first, a vacancy is in order until the old claim ends. Otherwise both would start a successor.
        awaits_old_claim = self._stop_first.is_waiting(sets) and not has_surplus and not self._startable(sets)
        return self.role.acts(
            now, is_short=is_short, has_surplus=has_surplus, is_in_order=is_complete or awaits_old_claim
        )

    def _missing(self, sets: WorkerSets) -> int:
        """Returns how many more workers the service wants. Open starts are not subtracted."""
        if self._rollout.has_failed_twice:
            return 0
        if self._waker.is_on_demand and not self._waker.wants_worker:
            return 0
        vacancies = self.role.count - len(sets.counted)
        if vacancies == 0 and self._rollout.wants_surge:  # the next step of an update goes above the count
            return 1
        return max(0, vacancies)

    def _startable(self, sets: WorkerSets) -> int:
        """Returns how many of the missing workers `--stop-first` lets start now."""
        return self._stop_first.startable(self._missing(sets), sets)

    def _planner(self, sets: WorkerSets) -> Planner:
        if self.role.stops_first and not self._startable(sets):
            return StopFirstPlanner(self._planner_parts)
        if self._waker.is_on_demand:
            return OnDemandPlanner(self._planner_parts)
        return UsualPlanner(self._planner_parts)

    def _follow_moves(self, missing: int, sets: WorkerSets, *, may_stop: bool) -> None:
        # With --stop-first, a move has neither a worker nor a start for a while.
        has_starts = bool(self._starter.placed) or (self.role.stops_first and missing > 0)
        self._mover.follow(sets, has_starts=has_starts, may_stop=may_stop, is_on_demand=self._waker.is_on_demand)

    def _plan_search(self, missing: int, sets: WorkerSets, view: WorkersView, now: float) -> None:
        """Withdraws the starts that are not needed, and sets `search` if free nodes are."""
        starter = self._starter
        wanted = missing
        if self.role.stops_first:
            startable = self._stop_first.startable(missing, sets)
            starter.withdraw_beyond(startable, starter.placed + starter.queued)
            # Before the next old worker is stopped, a search must show that its successor has a node.
            looks_ahead = not startable and self._stop_first.may_stop_next(sets)
            if not looks_ahead:
                wanted = startable

        if not wanted and self._mover.is_moving:  # a move's start is above the count
            starter.withdraw_beyond(1, starter.placed)
        else:
            starter.withdraw_beyond(wanted, starter.placed)
        taken = self._nodes_with_port_in_use(view)
        starter.withdraw(*(start for start in starter.queued if not taken.issubset(start.within.avoid)))
        starter.withdraw_for_other_domains(sets)

        if not wanted:
            self._stop_searching(sets)
            if now >= self._mover.next_search:
                self.search = self._search_for_move(sets, view, taken)
        elif wanted > len(starter.placed) and starter.may_search(now):
            search = self._planner(sets).narrowed(self._search_for_start(sets, view, taken, now))
            vacancies = self.role.count - len(sets.counted) - len(starter.placed)
            search = self._domains.narrowed(search, sets, starter.staying(sets), vacancies)
            starter.withdraw(*(start for start in starter.queued if not start.within.crowded <= search.crowded))
            self.search = search

    def _nodes_with_port_in_use(self, view: WorkersView) -> set[str]:
        """With a fixed port, returns the nodes on which a worker starts, runs or drains."""
        if not self._service.one_per_node:
            return set()
        return {*view.vacating, *(each.node_id or "" for each in (*view.workers, *self._starter.placed))}

    def _stop_searching(self, sets: WorkerSets) -> None:
        # A queued start keeps its turn while a node gets another try, because that will probably fail again.
        is_retrying = any(self._failures.streak(observed.worker.node_id) for observed in sets.loading)
        if not is_retrying or self.role.is_outdated:
            self._starter.withdraw(*self._starter.queued)
        self._starter.forget_searches()
        self._outbox.forget("capacity")

    def _search_for_move(self, sets: WorkerSets, view: WorkersView, taken: set[str]) -> CapacitySearch:
        staying = occupancy_of([observed for observed in sets.current if observed not in self._mover.slow], {})
        return CapacitySearch(
            limit=_WATCHED_NODES,
            avoid=tuple(sorted(taken)),
            only=view.isolated_on,
            is_for_move=True,
            needs_fast_gpu=self._mover.needs_fast_gpu,
            taken=frozenset(staying.by_anti_affinity),
            domain_loads=tuple(sorted(staying.by_spread.items())),
        )

    def _search_for_start(self, sets: WorkerSets, view: WorkersView, taken: set[str], now: float) -> CapacitySearch:
        rollout = self._rollout
        clearable: set[str] = set()
        if view.vacating or view.stopping or view.old_claims or sets.stopping:  # capacity is about to become free
            self._starter.forget_no_capacity()
        elif rollout.wants_surge and not self._starter.placed:  # without capacity, the step may be done in place
            clearable = {observed.worker.node_id for observed in sets.outdated}
        return CapacitySearch(
            # So many surely include enough nodes without a worker, a start or a failure.
            limit=2 * self.role.count + len(self._failures),
            avoid=tuple(sorted({*self._failures.paused_nodes(now), *taken})),
            only=view.isolated_on,
            clearable=tuple(sorted(clearable)),
            wants_speed=rollout.needs_speed and not self._waker.is_on_demand,
            needs_fast_gpu=rollout.affinity.is_required,
            is_for_update=rollout.is_under_way,
        )

    def _place_missing(self, search: CapacitySearch, free: FreeNodes, now: float) -> None:
        sets = self._follower.sets(now)
        planner = self._planner(sets)
        free = self._rollout.without_fallback(free, self._failures.failed_nodes(), now)
        free = planner.usable(free, sets)
        unchanged_s = self._starter.searched(free, now)

        # The answer can show that an update must search for fast GPUs only, or may cease to. It then searches again.
        affinity = self._rollout.affinity
        affinity.searched(search, free, unchanged_s, now)
        if affinity.is_required != search.needs_fast_gpu:
            self._starter.withdraw(*self._starter.queued)
            self._starter.forget_searches()
            return

        if self._domains.gives_up(search, free, unchanged_s, is_short=len(sets.counted) < self.role.count):
            self._starter.forget_searches()
            self._next_due = _NextDue.SOON
            return

        outcome = SearchOutcome(
            search=search,
            free=free,
            unchanged_s=unchanged_s,
            sets=sets,
            missing=self._missing(sets),
            startable=self._startable(sets),
            actors_in_grace=self._actors_in_grace,
            is_updating=self.is_updating(now),
        )
        planner.plan(outcome, now)

    def _place_move(self, free: FreeNodes, now: float) -> None:
        failed = self._failures.failed_nodes().union(self._failures.blamed_nodes())
        node_id = self._mover.choose(free, self._follower.sets(now), failed, now)
        if node_id is None:
            return
        node = free.names[node_id]
        if self.role.stops_first:  # the vacancy is then filled like any other
            movable = with_free_successor(self._mover.slow, free._replace(names={node_id: node}))
            for observed in self._stop_first.first_of(movable):
                self._stopper.stop(observed, Cause.BEFORE_MOVE, now)
            return
        self._starter.begin(node_id, node, CapacitySearch(), now)
        if self._mover.needs_fast_gpu:
            self._outbox.log(f"starts a worker on {node}, to move to a faster GPU")
        else:
            self._outbox.log(f"starts a worker on {node}, to move the model from the CPU to a GPU")

    def _has_timers(self, sets: WorkerSets, view: WorkersView, now: float) -> bool:
        """Returns True if time alone can change a decision, apart from the searches."""
        if self._starter.placed or view.vacating or view.old_claims:
            return True
        if self.is_updating(now) or self._waker.is_paused(now):
            return True
        # A suspect row is left out of the view after some time, without an event.
        if any(each.state == "suspect" for each in (*view.workers, *view.supervisors)):
            return True
        # An on-demand worker on slow hardware earns its move after a minute of use.
        if view.is_used and any(
            observed.speed < SpeedClass.GPU and not observed.is_used_again for observed in sets.current
        ):
            return True
        steady = sum(observed.serves and observed.is_proven for observed in sets.current)
        return steady < len(self._follower.observed) or steady > self.role.count
