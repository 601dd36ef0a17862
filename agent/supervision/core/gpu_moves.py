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
from .free_times import MIN_FREE_SECONDS, FreeTimes
from .gpu_affinity import faster_free_nodes
from .node_failures import FAILURE_EXPIRY_SECONDS
from .node_order import best_nodes_preferring_permanent
from .roles import SupervisorRole
from .values import FreeNodes
from .worker_sets import ObservedWorker, WorkerSets, distribution_of


class _RunningMove(NamedTuple):
    """A move of a worker to a faster GPU that is in progress. `node_id` is the target node."""

    node_id: str
    workers_before: int
    """The number of the service's workers that were on the target node's GPUs when the move began."""


class GpuMoveController:
    """Watches for free GPUs while a worker runs on slow hardware, and decides when to move that worker."""

    def __init__(self, role: SupervisorRole, outbox: ActionOutbox) -> None:
        """Sets up the state for moving workers from slow hardware, such as a CPU, to a faster GPU once one is free."""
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
        self._free_times = FreeTimes()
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
            return self._free_times.next_search_at
        return math.inf

    def update_from_workers(self, sets: WorkerSets, *, has_starts: bool, may_stop: bool, is_on_demand: bool) -> None:
        """Finds the workers that run on a CPU or a slow GPU, and decides whether to search for a faster GPU for them.

        Such a worker is *moved*: a new worker on the faster GPU replaces it. `has_starts` is True while a worker is
        being launched. `may_stop` is True if it is safe to stop a worker now.
        """
        slowest = _slowest_workers(sets.current)

        # Allow one move at a time. It is over once nothing is launching, and the workers on faster hardware are stable.
        faster_workers = [observed for observed in sets.current if observed not in slowest]
        is_previous_move_over = not has_starts and all(observed.is_stable for observed in faster_workers)
        if is_previous_move_over:
            self._record_move_result(sets)
        has_exact_count = len(sets.current) == self._role.count and not sets.stopping
        self._may_begin_move = is_previous_move_over and has_exact_count and may_stop

        self.slow_workers = self._on_demand_workers_worth_moving(slowest) if is_on_demand else slowest
        self._is_searching = bool(self.slow_workers) and self._may_move_workers(sets)
        if not self._is_searching:
            self.labels = {}

    def _on_demand_workers_worth_moving(self, slow_workers: Sequence[ObservedWorker]) -> list[ObservedWorker]:
        """Returns the workers that are used repeatedly. The others get a new chance of a GPU at their next start.

        It returns none with `--stop-first`, because the move would cause downtime.
        """
        if self._role.stops_first:
            return []
        return [observed for observed in slow_workers if observed.has_repeat_use]

    def _may_move_workers(self, sets: WorkerSets) -> bool:
        # This is True even if another supervisor rules out leaving a slow GPU, to tell the user of a faster one.
        role = self._role
        if not role.is_active or role.is_outdated:
            return False
        is_updating = role.revision.is_canary or bool(sets.outdated)
        if is_updating:
            return False
        # Move only workers that run this supervisor's command. Replacing a different command requires `--update`.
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
            self._free_times.free_since.pop(node, None)
        self._move = None

    def choose_move_target(
        self, free: FreeNodes, sets: WorkerSets, failed_nodes: Collection[str], now: float
    ) -> str | None:
        """Returns the id of the node to which a worker on slow hardware should move now, and records the move as begun.

        If no move should begin, it returns None, and tells the user what the workers are waiting for. `free` has the
        nodes with a free GPU. `failed_nodes` are those on which the service has failed within the last 30 minutes.
        """
        faster_nodes = faster_free_nodes(self.slow_workers, sets, free, failed_nodes)
        long_free_nodes = self._track_how_long_nodes_are_free(faster_nodes, free, now)

        is_previous_move_unfinished = self.is_moving or len(sets.current) > self._role.count
        if is_previous_move_unfinished:
            return None
        if not faster_nodes:
            # Report nothing for a worker on a slow GPU, because that may simply be the best GPU in the cluster.
            self._report_move_status("" if self.needs_fast_gpu else free.no_capacity_reason)
            return None

        # A GPU that has only just become free may be between two jobs. Name it to the user, but do not take it yet.
        target = self._best_target(long_free_nodes or faster_nodes, free, sets)
        if reason_to_wait := self._reason_to_postpone_move(target, free, is_due=bool(long_free_nodes)):
            self._report_move_status(reason_to_wait)
            return None
        self._move = _RunningMove(target, workers_before=_gpu_worker_count(target, sets))
        self._report_move_status(f"it is moving to a GPU of {free.names_by_id[target]}")
        return target

    def _track_how_long_nodes_are_free(self, nodes: list[str], free: FreeNodes, now: float) -> list[str]:
        """Records that the `nodes` have a free GPU now. Returns those that have had one for long enough to move."""
        if self.needs_fast_gpu and free.sleeping_service:
            # An idle on-demand service may need the GPU, so count no node as free yet. Otherwise a move could begin in
            # the moment when that service is unlisted because its supervisor restarts.
            self._free_times.free_since.clear()
        self._free_times.record_search(nodes, now)
        free_since = self._free_times.free_since
        return [node for node in nodes if now >= free_since[node] + self._seconds_node_must_stay_free(node)]

    def _best_target(self, nodes: Sequence[str], free: FreeNodes, sets: WorkerSets) -> str:
        """Returns the best node for a move: the one with the fewest failed moves, and then the least crowded one."""
        gpu_workers = [observed for observed in sets.current if observed.speed > SpeedClass.OFFLOAD]
        distribution = distribution_of(gpu_workers, free.topology)

        def rank_by_rules(node: str) -> tuple[float, ...]:
            workers_in_domain, negated_preference, _ = distribution.crowding_key(node)
            return self._seconds_node_must_stay_free(node), workers_in_domain, negated_preference

        return min(best_nodes_preferring_permanent(nodes, rank_by_rules, free), key=distribution.crowding_key)

    def _reason_to_postpone_move(self, target: str, free: FreeNodes, *, is_due: bool) -> str:
        """Returns a text for the user on why no worker may move to the target node now, or "" if one may.

        `is_due` is True if the node's GPU has been free for long enough.
        """
        name = free.names_by_id[target]
        advice = "to move there, restart the service (--restart)"
        if self.needs_fast_gpu and free.sleeping_service:
            return f"a faster GPU is free on {name}, but {free.sleeping_service} may need it when it wakes; {advice}"
        if self.needs_fast_gpu and not self._role.all_leave_small_gpus:
            return f"a faster GPU is free on {name}; {advice}"
        if is_due and self._may_begin_move:
            return ""

        condition = f"when a GPU there has been free for {format_duration(self._seconds_node_must_stay_free(target))}"
        if self._failed_moves_by_node[target]:
            return f"a move to {name} has failed; the next comes {condition}"
        return f"it moves to {name} {condition}"

    def _seconds_node_must_stay_free(self, node: str) -> int:
        """Returns how long a node must be free before a worker moves there. Each failed move doubles that time."""
        seconds = MIN_FREE_SECONDS * 2 ** self._failed_moves_by_node[node]
        if self._role.stops_first:
            # Let the wait grow without limit, because with `--stop-first` each failed move causes downtime.
            return seconds
        return min(seconds, FAILURE_EXPIRY_SECONDS)

    def _report_move_status(self, reason: str) -> None:
        """Publishes in a label why the workers are still on slow hardware. An empty reason removes the label.

        It also logs the reason if that has changed, except during a move.
        """
        if not reason:
            self.labels = {}
            return
        if self.needs_fast_gpu:
            node_names = sorted({observed.worker.node for observed in self.slow_workers})
            text = f"it runs on the small GPU of {join_truncated(node_names[:2], len(node_names))}: {reason}"
            labels = {ON_SMALL_GPU: text}
        else:
            text = f"the model runs on the CPU: {reason}"
            labels = {WHY_ON_CPU: reason}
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
