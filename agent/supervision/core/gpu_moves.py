"""Decides when a worker on slow hardware is replaced by a worker on a faster GPU. That is called a *move*.

Theory of operation
-------------------

A worker on a CPU moves to any GPU. A worker on a *small* GPU, such as integrated graphics, moves to a fast GPU.
`gpu_affinity` finds the nodes that would be better. A move only starts one worker above the count. Once that worker is
stable, a slow worker is surplus, and is stopped like any other surplus worker. This needs no stored state, so a standby
supervisor reaches the same decision, and can finish the move.

    no slow worker --one appears--> watching --a GPU has been free for 30 s--> moving
                                       ^                                         |
                                       +-- the new worker is stable, or is gone -+

While it watches, the controller searches every 5 s, and records since when each node has been free. The 30 s keep it
from taking a GPU in the gap between two consecutive jobs. A move has succeeded if its node has more workers on GPUs
than before. Each failure doubles the time for which that node must be free, up to 30 minutes. With `--stop-first` there
is no upper limit, because each failure means downtime. One worker moves at a time, and those on CPUs go first.

No move begins:

- during an update, under a standby or an outdated supervisor, or while a worker is missing, loading or suspect;
- while a supervisor of the service has a release that would undo the move;
- for an on-demand worker, until it has had a second request, or a minute of use;
- from a small GPU, if the service has `--stop-first`, or consists of actors;
- from a small GPU, while a sleeping on-demand service may need the fast GPU. Only on-demand workers are evicted, so the
  sleeping service would never get the GPU back. The 30 s begin when there is no such service any more.

Example: the count is 1. The worker runs on the integrated graphics of `laptop`, because a job has the GPU of `box`.

    time   event                                     state
    0 s    a search finds that the job has ended     watching
    30 s   each search since has found box free      moving: a second worker starts on box
    35 s   that worker is ready                      moving
    45 s   that worker is stable                     watching: the move has succeeded
    47 s   the worker on laptop is stopped           no slow worker

If the worker on box crashes instead, the worker on laptop stays, and `gpu_affinity` excludes box for 30 minutes. A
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

# Seconds for which a GPU must be free before a worker moves to it. The time doubles with each failed move to that node.
_MIN_FREE_SECONDS = 30
# Seconds between two searches for a faster GPU. In a cluster that has none, these searches continue for ever.
_SEARCH_INTERVAL_SECONDS = 5.0


class _RunningMove(NamedTuple):
    """A move of a worker to a faster GPU that is in progress. `node_id` is the target node."""

    node_id: str
    workers_before: int
    """The number of the service's workers that were on the target node's GPUs when the move began."""


class GpuMoveController:
    """Watches for free GPUs while a worker runs on slow hardware, and decides when to move that worker."""

    def __init__(self, role: SupervisorRole, outbox: ActionOutbox) -> None:
        self._role = role
        self._outbox = outbox
        self.slow_workers: list[ObservedWorker] = []
        """The candidates for the next move: the workers on the slowest hardware, unless that is a fast GPU."""
        self.labels: dict[str, str] = {}
        """The labels that this supervisor publishes to explain why its workers are still on slow hardware."""
        self._is_searching = False
        """True while this supervisor searches periodically for a faster GPU."""
        self._may_begin_move = False
        """True if the service has all its workers, and none is starting, stopping or suspected dead."""
        self._next_search_at = -math.inf
        self._free_since: dict[str, float] = {}
        """For each candidate node, the time since which every search has found a free GPU there."""
        self._move: _RunningMove | None = None
        self._failed_moves_by_node = Counter[str]()
        """For each node, the number of consecutive failed moves to that node."""

    @property
    def needs_fast_gpu(self) -> bool:
        """True if the workers to move have a slow GPU, and so need a fast one. A worker on a CPU can take any GPU."""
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
        """Finds the workers on slow hardware, and decides whether to search for a faster GPU for them.

        `has_starts` is True while a worker is being started. `may_stop` is True if no worker's state is in doubt.
        """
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
        """Ends the move in progress, if any. The move has succeeded if its target node has gained a GPU worker."""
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
        """Returns the id of the node to which a slow worker should move now, and records that move as begun.

        If no move should begin, it returns None, and tells the user what the workers are waiting for. `free` has the
        nodes with a free GPU. `failed_nodes` are those on which the service has failed within the last 30 minutes.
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
        """Records since when each given node has been free, forgets all other nodes, and schedules the next search."""
        if (
            now >= self._next_search_at + _SEARCH_INTERVAL_SECONDS
        ):  # a search was skipped, so the nodes may have been busy meanwhile
            self._free_since = {}
        self._free_since = {node: self._free_since.get(node, now) for node in nodes}
        self._next_search_at = now + _SEARCH_INTERVAL_SECONDS

    def _required_free_seconds(self, node: str) -> int:
        """Returns how long a node must be free before a worker moves there. Each failed move doubles that time."""
        seconds = _MIN_FREE_SECONDS * 2 ** self._failed_moves_by_node[node]
        if self._role.stops_first:
            # Let the wait grow without limit, because with `--stop-first` each failed move causes downtime.
            return seconds
        return min(seconds, FAILURE_EXPIRY_SECONDS)

    def _report_move_status(self, why: str) -> None:
        """Publishes in a label why the workers are still on slow hardware. An empty reason removes the label.

        It also logs the reason if that has changed, except during a move.
        """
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
    """Returns the workers on the slowest class of hardware, or an empty list if all workers are on fast GPUs."""
    slowest = min((observed.speed for observed in workers), default=SpeedClass.GPU)
    if slowest is SpeedClass.GPU:
        return []
    return [observed for observed in workers if observed.speed is slowest]


def _gpu_worker_count(node_id: str, sets: WorkerSets) -> int:
    return sum(observed.worker.node_id == node_id and observed.speed > SpeedClass.OFFLOAD for observed in sets.current)
