"""Undoes the crowding that a drain leaves in a service with `--spread`.

A worker that replaces one on a draining node gets the label `DISPLACED`. If its domain, such as its rack, has more
workers than the spread allows, the supervisor searches for room in an emptier one. Once a node there has been free for
30 s, one more worker starts on it, with the label `RESPREADS`. That label keeps the worker from being surplus until it
is stable. Then the service has a worker too many, and the fullest domain loses one, as after any other surplus. So the
number of ready workers never drops, and a standby supervisor can finish the move.

Example: the count is 2, and each node is a domain.

    event                                       a             b
    b is drained                                w1 w3         -       w3 is displaced
    b is uncordoned, and stays free for 30 s    w1 w3         w4
    w4 has been ready for 10 s                  w1            w4

One worker moves at a time, and a supervisor tries only once for each displaced worker. Workers that a failure has
displaced stay. So do actors, which would lose their state, and the workers of `--stop-first`, which would pause.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

from ....capabilities.values.speeds import SpeedClass
from ...protocol.worker_labels import DISPLACED, RESPREADS
from .events import ActionOutbox
from .free_times import MIN_FREE_SECONDS, FreeTimes
from .node_order import best_nodes_preferring_permanent
from .roles import SupervisorRole
from .starter import WorkerStarter
from .values import CapacitySearch, FreeNodes, StopCause
from .worker_sets import ObservedWorker, WorkerSets, distribution_of

# Maximum number of candidate nodes that a search returns.
_SEARCH_LIMIT = 16


class SpreadMoveController:
    """Marks the workers that a drain displaces, and starts their successors in emptier domains.

    `max_skew` is the allowed difference between the domains' numbers of workers. With 0, no worker is marked or moved.
    """

    def __init__(self, max_skew: int, role: SupervisorRole, starter: WorkerStarter, outbox: ActionOutbox) -> None:
        self._max_skew = max_skew
        self._role = role
        self._starter = starter
        self._outbox = outbox
        self._free_times = FreeTimes()
        self._tried_by_start: dict[int, ObservedWorker] = {}
        """The displaced workers for which a move has begun, by the number of its start."""
        self._marked: list[ObservedWorker] = []
        """The workers with the label `DISPLACED`, as of the last update."""
        self.displaced: ObservedWorker | None = None
        """The worker that is to move next; None if there is none, or while the service is changing."""

    @property
    def is_moving(self) -> bool:
        return any(start.label == RESPREADS for start in self._starter.placed_starts)

    @property
    def next_search_at(self) -> float:
        return math.inf if self.displaced is None else self._free_times.next_search_at

    def label_for_new_worker(self, sets: WorkerSets) -> str:
        """Returns `DISPLACED` if the next start replaces a worker on a draining node, and otherwise ""."""
        if not self._max_skew or self._role.stops_first:
            return ""
        drained = [observed for observed in sets.retiring if observed.retirement_cause is StopCause.DRAIN]
        starting = [start for start in self._starter.placed_starts if start.label == DISPLACED]
        loading = [observed for observed in sets.loading if DISPLACED in observed.worker.labels]
        return DISPLACED if len(drained) > len(starting) + len(loading) else ""

    def update_from_workers(self, sets: WorkerSets, *, may_stop: bool) -> None:
        """Sets `displaced`. `may_stop` is True if all workers are known to be alive."""
        self.displaced = None
        self._forget_tries_of_departed(sets)
        if not (self._max_skew and may_stop and self._may_move_workers(sets)):
            return
        counts = distribution_of(sets.current, {}).by_spread_domain
        crowded = [
            observed
            for observed in sets.current
            if DISPLACED in observed.worker.labels
            and counts[observed.topology.spread_domain] > self._max_skew
            and observed not in self._tried_by_start.values()
        ]
        self.displaced = max(crowded, key=lambda observed: counts[observed.topology.spread_domain], default=None)

    def _forget_tries_of_departed(self, sets: WorkerSets) -> None:
        """Forgets one try for each displaced worker that is gone.

        A move ends with the stop of any surplus worker, which need not be the one for which the move began.
        """
        marked = [observed for observed in sets.replicas + sets.retiring if DISPLACED in observed.worker.labels]
        gone_untried = [each for each in self._marked if each not in (*marked, *self._tried_by_start.values())]
        tries = [(number, tried) for number, tried in self._tried_by_start.items() if tried in marked]
        self._marked, self._tried_by_start = marked, dict(tries[len(gone_untried) :])

    def _may_move_workers(self, sets: WorkerSets) -> bool:
        role = self._role
        # Supervisors with other placement rules would not agree on which worker is surplus afterwards.
        if not role.is_active or role.is_outdated or role.stops_first or not role.all_share_placement_rules:
            return False
        is_changing = sets.stopping or sets.timed_out or sets.retiring or sets.outdated or self._starter.placed_starts
        if is_changing or role.revision.is_canary or len(sets.current) != role.count:
            return False
        # The slowest worker is surplus first, wherever it is. So with unlike speeds, a move might not help the spread.
        return len({observed.speed for observed in sets.current}) == 1 and all(
            observed.is_serving and observed.is_stable and role.matches_own_revision(observed.revision)
            for observed in sets.current
        )

    def build_search(
        self, workers: Sequence[ObservedWorker], excluded_nodes: Collection[str], only_node: str | None
    ) -> CapacitySearch:
        """Returns a search for room in the domains that trail the displaced worker's by more than the spread allows."""
        assert self.displaced is not None  # noqa: S101 - otherwise no search is due
        distribution = distribution_of(workers, {})
        counts = distribution.by_spread_domain
        too_full = counts[self.displaced.topology.spread_domain] - self._max_skew
        return CapacitySearch(
            limit=_SEARCH_LIMIT,
            excluded_nodes=tuple(sorted(excluded_nodes)),
            only_node=only_node,
            is_for_spread=True,
            needs_full_speed=self.displaced.speed > SpeedClass.OFFLOAD,
            taken_domains=frozenset(distribution.by_anti_affinity_domain),
            crowded_domains=frozenset(domain for domain, count in counts.items() if count >= too_full),
            workers_per_domain=tuple(sorted(counts.items())),
        )

    def move_if_due(self, free: FreeNodes, workers: Sequence[ObservedWorker], now: float) -> None:
        """Starts one more worker on the best of the `free` nodes that has had room for long enough, if there is one."""
        if (displaced := self.displaced) is None:
            return
        # A worker on a slower GPU would itself be the surplus one.
        fast_enough = [
            node for node in free.names_by_id if node not in free.small_gpus or displaced.speed < SpeedClass.GPU
        ]
        self._free_times.record_search(fast_enough, now)
        due = [node for node, since in self._free_times.free_since.items() if now >= since + MIN_FREE_SECONDS]
        if not due:
            return
        target, *_ = best_nodes_preferring_permanent(due, distribution_of(workers, free.topology).crowding_key, free)
        name = free.names_by_id[target]
        start = self._starter.begin_start(target, name, CapacitySearch(), now, label=RESPREADS)
        self._tried_by_start[start.number] = displaced
        self._free_times.free_since.clear()
        self.displaced = None
        self._outbox.log(f"starts a worker on {name}, to spread the workers again after a drain")

    def handle_refused_start(self, start_number: int) -> None:
        """Allows another try if other work took the room first. Nothing was started then."""
        self._tried_by_start.pop(start_number, None)
