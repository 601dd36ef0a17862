"""`GpuMoveController`: decides when a worker on slow hardware gets a successor on a faster GPU. No I/O, and no clock.

Theory of operation
-------------------

A worker on a CPU moves to any GPU, and a worker on a small GPU moves to a fast one. `gpu_affinity` names the nodes that
would be better. A move only starts one worker above the count. Once that worker has proven itself, a slow worker is the
surplus, and is stopped like any other. That needs no memory, so a standby agrees, and can finish the move.

    no slow worker --one appears--> watching --a GPU has been free for 30 s--> moving
                                       ^                                         |
                                       +-- the new worker is proven, or is gone -+

While it watches, the mover searches every 5 s, and notes since when each node has been free. The 30 s leave a GPU to
jobs that follow each other. A move has succeeded if its node has more workers on GPUs than before. Each failure doubles
the time for which that node must be free, up to 30 minutes. With `--stop-first` there is no such limit, because each
failure means downtime. One worker moves at a time, and those on CPUs go first.

No move begins:

- during an update, under a standby or an outdated supervisor, or while a worker is missing, loading or suspect;
- while a supervisor of the service has a release that would undo the move;
- for an on-demand worker, until it has had a second request, or a minute of use;
- from a small GPU, with `--stop-first`, for an actor, or while a sleeping on-demand service may need the fast GPU. Only
  on-demand workers are evicted, so that service would never get the GPU back. The 30 s begin when it is gone.

Example: the count is 1. The worker runs on the graphics of `laptop`, because a job has the card of `box`.

    time   event                                     state
    0 s    a search finds that the job has ended     watching
    30 s   each search since has found box free      moving: a second worker starts on box
    35 s   that worker is ready                      moving
    45 s   that worker is proven                     watching: the move has succeeded
    47 s   the worker on laptop is stopped           no slow worker

If the worker on box crashes instead, the worker on laptop stays, and `gpu_affinity` rules box out for 30 minutes. A
worker on a CPU has more to gain, so for it only the doubling applies: it tries again once box has been free for 60 s.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple

from ....capabilities.support.phrases import format_duration, join_truncated
from ....capabilities.values.speeds import SpeedClass
from ...protocol.worker_labels import ON_SMALL_GPU, WHY_ON_CPU
from .events import ActionOutbox
from .gpu_affinity import faster_free_nodes
from .node_failures import FAILURE_EXPIRY_SECONDS
from .node_order import best_nodes_preferring_permanent
from .roles import SupervisorRole
from .values import FreeNodes
from .worker_sets import ObservedWorker, WorkerSets, distribution_of

# Seconds for which a GPU must be free before a model moves there. It doubles with each move that fails on that node.
_MIN_FREE_SECONDS = 30
# Seconds between two searches for a GPU. In a cluster without one they never end.
_SEARCH_INTERVAL_SECONDS = 5.0


class _RunningMove(NamedTuple):
    node_id: str
    workers_before: int
    """How many workers were on the GPUs of this node when the move began."""


class GpuMoveController:
    """The moves of one supervisor."""

    def __init__(self, role: SupervisorRole, outbox: ActionOutbox) -> None:
        self._role = role
        self._outbox = outbox
        self.slow_workers: list[ObservedWorker] = []
        """The workers that would move next: all of the slowest class."""
        self.labels: dict[str, str] = {}
        """Tells the cluster why they have not moved."""
        self._is_searching = False
        """This supervisor searches for a faster GPU."""
        self._may_begin_move = False
        """The service is complete and quiet, so that a move would disturb nothing."""
        self._next_search_at = -math.inf
        """When the next search is due."""
        self._free_since: dict[str, float] = {}
        """By node, since when each search has found it free."""
        self._move: _RunningMove | None = None
        """The move that is under way."""
        self._failed_moves_by_node = Counter[str]()
        """By node, the moves that have failed in a row."""

    @property
    def needs_fast_gpu(self) -> bool:
        """True if the slow workers are on small GPUs. Otherwise they are on CPUs, and any GPU will do."""
        return any(observed.speed is SpeedClass.SMALL_GPU for observed in self.slow_workers)

    @property
    def is_moving(self) -> bool:
        return self._move is not None

    @property
    def next_search_at(self) -> float:
        if self._is_searching:
            return self._next_search_at
        return math.inf

    def update_from_workers(self, sets: WorkerSets, *, has_starts: bool, may_stop: bool, is_on_demand: bool) -> None:
        """Takes the workers of one view. `may_stop`: no worker is in doubt, so one could be stopped."""
        role = self._role
        self.slow_workers = _slowest_workers(sets.current)
        is_settled = not has_starts and all(
            observed.is_stable or observed in self.slow_workers for observed in sets.current
        )
        if is_settled:
            self._record_move_result(sets)
        is_complete = len(sets.current) == role.count and not sets.stopping
        self._may_begin_move = is_settled and is_complete and may_stop

        if is_on_demand:  # its next wake tries a GPU anyway, so a move is not worth downtime, or a load for nobody
            self.slow_workers = [
                observed for observed in self.slow_workers if observed.has_repeat_use and not role.stops_first
            ]
        older_node = role.common_features.node_lacking_moves
        if not self.slow_workers or not self._may_move_workers(sets):
            self._is_searching = False
            self.labels = {}
        elif older_node and not self.needs_fast_gpu:
            self._is_searching = False
            self._report_move_status(f"the supervisor on {older_node} has an earlier release, and would undo a move")
        else:  # from a small GPU, `choose_move_target` holds the move back for such a release, but names the free card
            self._is_searching = True

    def _may_move_workers(self, sets: WorkerSets) -> bool:
        role = self._role
        if not role.is_active or role.is_outdated:
            return False
        if role.revision.is_canary or sets.outdated:  # an update comes first
            return False
        # Without --update, this supervisor's command must not replace another one.
        return all(role.matches_own_revision(observed.revision) for observed in self.slow_workers)

    def _record_move_result(self, sets: WorkerSets) -> None:
        if self._move is None:
            return
        node = self._move.node_id
        if _gpu_worker_count(node, sets) > self._move.workers_before:
            del self._failed_moves_by_node[node]
        else:
            self._failed_moves_by_node[node] += 1
            self._free_since.pop(node, None)
        self._move = None

    def choose_move_target(
        self, free: FreeNodes, sets: WorkerSets, failed_nodes: Collection[str], now: float
    ) -> str | None:
        """Takes the nodes with a free GPU. Returns the id of the one to move to, if it is time for that.

        `failed_nodes`: the nodes on which workers of the service have failed within 30 minutes.
        """
        nodes = faster_free_nodes(self.slow_workers, sets, free, failed_nodes)
        if self.needs_fast_gpu and free.sleeping_service:
            # The GPU does not count as free. That service is unlisted for a moment whenever its supervisor restarts.
            self._free_since = {}
        self._record_free_nodes(nodes, now)
        if self.is_moving or len(sets.current) > self._role.count:
            return None
        if not nodes and self.needs_fast_gpu:  # a small GPU may be the best that there is, which needs no remark
            self.labels = {}
            return None
        if not nodes:
            self._report_move_status(free.no_capacity_reason)
            return None
        due = [node for node in nodes if now >= self._free_since[node] + self._required_free_seconds(node)]
        on_gpus = distribution_of([each for each in sets.current if each.speed > SpeedClass.OFFLOAD], free.topology)

        def rank_by_rules(node: str) -> tuple[float, ...]:
            in_domain, dislike, _ = on_gpus.crowding_key(node)
            return self._required_free_seconds(node), in_domain, dislike

        best = min(best_nodes_preferring_permanent(due or nodes, rank_by_rules, free), key=on_gpus.crowding_key)
        name = free.names_by_id[best]
        advice = "to move there, restart the service (--restart)"
        if self.needs_fast_gpu and free.sleeping_service:
            self._report_move_status(
                f"a faster GPU is free on {name}, but {free.sleeping_service} may need it when it wakes; {advice}"
            )
            return None
        if self.needs_fast_gpu and not self._role.common_features.moves_off_small_gpus:
            self._report_move_status(f"a faster GPU is free on {name}; {advice}")
            return None
        if not due or not self._may_begin_move:
            plan = f"it moves to {name}"
            if self._failed_moves_by_node[best]:
                plan = f"a move to {name} has failed; the next comes"
            self._report_move_status(
                f"{plan} when a GPU there has been free for {format_duration(self._required_free_seconds(best))}"
            )
            return None
        self._move = _RunningMove(best, workers_before=_gpu_worker_count(best, sets))
        self._report_move_status(f"it is moving to a GPU of {name}")
        return best

    def _record_free_nodes(self, nodes: Sequence[str], now: float) -> None:
        if (
            now >= self._next_search_at + _SEARCH_INTERVAL_SECONDS
        ):  # a search was skipped, so the nodes may have been busy meanwhile
            self._free_since = {}
        self._free_since = {node: self._free_since.get(node, now) for node in nodes}
        self._next_search_at = now + _SEARCH_INTERVAL_SECONDS

    def _required_free_seconds(self, node: str) -> int:
        """Returns the seconds for which a node must be free before a move."""
        seconds = _MIN_FREE_SECONDS * 2 ** self._failed_moves_by_node[node]
        if self._role.stops_first:  # each failed move means downtime, so there is no limit
            return seconds
        return min(seconds, FAILURE_EXPIRY_SECONDS)

    def _report_move_status(self, why: str) -> None:
        """Sets the labels, and logs each new reason."""
        if not why:
            self.labels = {}
            return
        if self.needs_fast_gpu:
            nodes = sorted({observed.worker.node for observed in self.slow_workers})
            text = f"it runs on the small GPU of {join_truncated(nodes[:2], len(nodes))}: {why}"
            labels = {ON_SMALL_GPU: text}
        else:
            text = f"the model runs on the CPU: {why}"
            labels = {WHY_ON_CPU: why}
        if labels != self.labels and not self.is_moving:
            self._outbox.log(text)
        self.labels = labels


def _slowest_workers(workers: Sequence[ObservedWorker]) -> list[ObservedWorker]:
    """Returns the workers of the slowest class; none if all are on fast GPUs."""
    slowest = min((observed.speed for observed in workers), default=SpeedClass.GPU)
    if slowest is SpeedClass.GPU:
        return []
    return [observed for observed in workers if observed.speed is slowest]


def _gpu_worker_count(node_id: str, sets: WorkerSets) -> int:
    return sum(observed.worker.node_id == node_id and observed.speed > SpeedClass.OFFLOAD for observed in sets.current)
