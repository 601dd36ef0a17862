"""Finds faster nodes for workers on slow hardware, and keeps rolling updates from ending on slow hardware.

From slow to fast, a worker runs on a CPU (perhaps in part), on a *small* GPU, or on a fast GPU. A small GPU is
integrated graphics, or a small APU (an AMD processor with a stronger GPU inside). A worker is a *fallback* if it would
get faster hardware if it were started afresh. This module has three rules:

    faster_free_nodes  finds the nodes to which a fallback could move. `gpu_moves` decides when it moves.
    FastGpuAffinity    keeps an update from replacing a worker on a fast GPU with a fallback.
    CpuFallbackGuard   keeps an update that fails on GPUs from being promoted because it works on a CPU.

A service that names its nodes or has a GPU requirement accepts any GPU, so no GPU counts as small for it. A worker on a
small APU is not a fallback if moving it would put more workers on one node, because availability matters more than
speed. The same holds if the move would go against the user's spread or preferences.

Why an update needs an affinity
-------------------------------

An update starts the new worker before it stops the old one. The old worker still holds the fast GPU then, so the new
worker would land on a small GPU, and stay there. To prevent that, the update counts the workers that the service had on
fast GPUs. While fewer up-to-date workers are on fast GPUs, the update has a *deficit*, and may search for fast GPUs
only. If none is free, `rollout` stops an old worker to free one.

    PREFERRED --a search could give a fallback--> REQUIRED --no fast GPU will come--> WAIVED
        ^                                             |                                  |
        +-------------- the deficit is gone ----------+                                  |
        +-------------- a new worker is stable -------+----------------------------------+

Example: the count is 1. The old worker fills the fast GPU of `box`, and `laptop` has free integrated graphics.

    event                                  deficit  affinity   result
    the update searches for a node         box      PREFERRED  finds only laptop, which would make a fallback
    it searches again                      box      REQUIRED   finds nothing; after 2 s, the old worker is stopped
    the fast GPU is free                   box      REQUIRED   the new worker starts on box
    the new worker is listed               none     REQUIRED   nothing searches, so nothing changes
    the new worker has been ready 10 s     none     PREFERRED  the update is done

If another user's job takes the fast GPU instead, the affinity is WAIVED after 10 s, and the new worker starts on
laptop. It is WAIVED at once if no fast GPU could ever hold the new command. A worker that is added by a higher count
replaces no other worker, so it may take a small GPU without any wait.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from ....capabilities.values.speeds import NodeGpu, SpeedClass
from ...protocol.worker_labels import ON_CPU
from .node_order import CrowdingKey
from .values import CPU_SPEED, GPU_SPEED, CapacitySearch, FreeNodes, NodeTopology
from .worker_sets import ObservedWorker, WorkerSets, distribution_of, topology_by_node

# Seconds for which an update's new worker waits for a fast GPU after the old worker has stopped. Then any GPU will do.
_FAST_GPU_WAIT_SECONDS = 10.0
CPU_REFUSED_MESSAGE = "the new command has failed on a GPU; to run it on a node without one, choose that node with --on"


def _is_fast_gpu_node_better(
    small_gpu: NodeGpu | None, *, small_gpu_node_crowding: CrowdingKey, fast_node_crowding: CrowdingKey
) -> bool:
    """Returns True if a worker is better placed on a node with a fast GPU than on a node with the given slow GPU.

    A fast GPU always beats integrated graphics. It beats a small APU only if the fast node is no more crowded than the
    APU's node. Neither crowding key may include the worker in question.
    """
    return small_gpu is NodeGpu.GRAPHICS or fast_node_crowding <= small_gpu_node_crowding


def faster_free_nodes(
    slow_workers: Sequence[ObservedWorker], sets: WorkerSets, free: FreeNodes, failed_nodes: Collection[str]
) -> list[str]:
    """Returns the ids of the free nodes to which at least one of the slow workers should move.

    All nodes in `free` have faster hardware than the slow workers. `failed_nodes` are those on which the service has
    failed within the last 30 minutes.
    """
    is_any_on_cpu = any(observed.speed < SpeedClass.SMALL_GPU for observed in slow_workers)
    if is_any_on_cpu:
        # Any GPU is better than a CPU, even on a node where the service has failed before.
        return list(free.names_by_id)

    # The workers are on slow GPUs. Compare each worker's node with each free node, without counting that worker itself.
    distribution = distribution_of(sets.current, free.topology)
    better_nodes: set[str] = set()
    for observed in slow_workers:
        current_node = observed.worker.node_id
        distribution.add_workers(current_node, -1)
        for node in free.names_by_id:
            # A second worker would crowd the node, so move within one node only to leave integrated graphics.
            if node == current_node and observed.gpu is not NodeGpu.GRAPHICS:
                continue
            is_better = _is_fast_gpu_node_better(
                observed.gpu,
                small_gpu_node_crowding=distribution.crowding_key(current_node),
                fast_node_crowding=distribution.crowding_key(node),
            )
            if is_better and not distribution.anti_affinity_conflicts(node):
                better_nodes.add(node)
        distribution.add_workers(current_node)
    return [node for node in free.names_by_id if node in better_nodes and node not in failed_nodes]


class _AffinityState(enum.Enum):
    PREFERRED = "the next worker may take any GPU"
    REQUIRED = "the next worker waits for a fast GPU"
    WAIVED = "the wait was in vain, so the next worker may take any GPU"


class FastGpuAffinity:
    """Decides whether a rolling update's next worker must wait for a fast GPU, because an old worker had one."""

    def __init__(self) -> None:
        self._state = _AffinityState.PREFERRED
        self._peak_by_node = Counter[str]()
        """The number of workers on fast GPUs per node, at the moment of this update when their total was highest."""
        self._deficit_by_node = Counter[str]()
        """For each node, how many fewer workers will be on its fast GPUs than before the update."""
        self._peak_topology: dict[str, NodeTopology] = {}
        """The racks or other failure domains of the nodes in `_peak_by_node`, saved because their workers may stop."""
        self._current_workers: Sequence[ObservedWorker] = ()
        """The up-to-date workers, on fast or slow hardware."""
        self._is_predecessor_gone = False
        """True if an old worker on a fast GPU has stopped, and no new worker has taken a fast GPU in its place."""
        self._last_unlisted_claim_at = -math.inf
        """The last time at which a worker held resources without being listed, because it was stopping or loading."""

    @property
    def is_required(self) -> bool:
        return self._state is _AffinityState.REQUIRED

    def update_fast_gpu_deficit(
        self, sets: WorkerSets, count: int, now: float, *, has_failed: bool, has_unlisted_claims: bool
    ) -> None:
        """Counts, per node, the workers on fast GPUs that a rolling update has yet to replace with equally fast ones.

        An update should end with as many workers on fast GPUs as the service had before.

        `count` is the wanted number of workers. `has_failed` is True if the update's first new worker has failed.
        `has_unlisted_claims` is True if a stopping or loading worker holds resources without being listed.
        """
        # 1. Find how many workers should be on fast GPUs: the most that were during this update, but at most `count`.
        #    New workers count only once they are stable.
        stable_new_workers = [observed for observed in sets.current if observed.is_stable]
        established_by_node = _fast_gpu_workers_by_node(sets.outdated + stable_new_workers)
        if established_by_node.total() > self._peak_by_node.total():
            self._peak_by_node = established_by_node
            self._peak_topology = topology_by_node(sets.replicas)
        target = min(count, self._peak_by_node.total())

        # 2. Count the workers that will stay on fast GPUs. Include the old workers if the next worker replaces none of
        #    them, as after `count` was raised.
        fills_vacancy = len(sets.replicas) < count and not has_failed
        if fills_vacancy:
            staying_by_node = _fast_gpu_workers_by_node(sets.replicas)
        else:
            staying_by_node = _fast_gpu_workers_by_node(sets.current)

        # 3. If too few workers will stay on fast GPUs, record on which nodes they are missing.
        if staying_by_node.total() < target:
            self._deficit_by_node = self._peak_by_node - staying_by_node
        else:
            self._deficit_by_node = Counter[str]()

        # 4. Record the facts that later decide how long the next worker waits for a fast GPU.
        self._is_predecessor_gone = _fast_gpu_workers_by_node(sets.replicas).total() < target
        self._current_workers = sets.current
        if has_unlisted_claims:
            self._last_unlisted_claim_at = now

    def handle_search_result(
        self, search: CapacitySearch, free: FreeNodes, no_capacity_for_s: float, now: float
    ) -> None:
        """Decides whether the next worker of a rolling update must wait for a fast GPU, or may take any GPU.

        `free` is the result of `search`, the latest search for nodes. `no_capacity_for_s` is the number of seconds for
        which no node has been free.
        """
        if self._state is _AffinityState.WAIVED:
            # The wait for a fast GPU has already been given up for this worker.
            return
        needs_more_fast_gpus = bool(self._deficit_by_node)
        if not needs_more_fast_gpus:
            # Enough workers will stay on fast GPUs, so any GPU will do.
            self._state = _AffinityState.PREFERRED
        elif self._state is _AffinityState.PREFERRED:
            # Begin to require a fast GPU if the worker could otherwise land on a slow one.
            if self._risks_slower_gpu(free):
                self._state = _AffinityState.REQUIRED
        else:
            # Stop requiring a fast GPU if waiting is hopeless or has taken too long. Count the wait only from when the
            # old worker released its resources.
            waited_s = min(no_capacity_for_s, now - self._last_unlisted_claim_at)
            if self._should_stop_waiting(search, free, waited_s):
                self._state = _AffinityState.WAIVED

    def handle_queued_start_failure(self) -> None:
        """Lets the next worker take a slow GPU, because the attempt to queue for a fast GPU has failed.

        Queuing calls the user's `start` function with `node=None`, which not every function supports. A fast GPU stays
        required if the old worker has already freed one.
        """
        if self.is_required and not self._is_predecessor_gone:
            self._state = _AffinityState.WAIVED

    def handle_stable_worker(self) -> None:
        """Stops requiring a fast GPU once a new worker is stable. The need is decided afresh for the next worker."""
        self._state = _AffinityState.PREFERRED

    def _risks_slower_gpu(self, free: FreeNodes) -> bool:
        """Returns True if the next worker could land on a slow GPU, although an old worker's node is better."""
        if not free.small_gpus:
            # No slow GPU is free now, but a worker that waits in the cluster's queue might be given one later.
            return free.may_get_small_gpu
        distribution = distribution_of(self._current_workers, {**self._peak_topology, **free.topology})
        least_fast_node_crowding = min(distribution.crowding_key(node) for node in self._deficit_by_node)
        return all(
            _is_fast_gpu_node_better(
                small_gpu,
                small_gpu_node_crowding=distribution.crowding_key(node),
                fast_node_crowding=least_fast_node_crowding,
            )
            for node, small_gpu in free.small_gpus.items()
        )

    def _should_stop_waiting(self, search: CapacitySearch, free: FreeNodes, waited_s: float) -> bool:
        """Returns True if the result of a search for fast GPUs shows that waiting for one is pointless."""
        fits_some_node = bool(free.names_by_id) or free.has_busy_node
        runs_at_full_speed = free.speed in (None, GPU_SPEED)
        has_suitable_gpu = fits_some_node and runs_at_full_speed
        # Give up at once if no fast GPU is suitable, unless the search has skipped nodes that might be.
        if not has_suitable_gpu and not search.excluded_nodes:
            return True
        # Keep waiting if a fast GPU is free, or an eviction is about to free one.
        if free.names_by_id or free.pending_eviction:
            return False
        # Keep waiting if the update can still free a fast GPU by stopping an old worker.
        if free.in_place_nodes and not self._is_predecessor_gone:
            return False
        return waited_s >= _FAST_GPU_WAIT_SECONDS


class CpuFallbackGuard:
    """Keeps a new command that has failed on a GPU from being retried on a CPU, where it might wrongly look healthy.

    The guard applies only if the update replaces a worker on a GPU, and the new model is known to fit a GPU. A first
    start, or the update of a sleeping service, may fall back to the CPU, because that loses no working GPU worker.
    """

    def __init__(self) -> None:
        self._old_gpu_nodes: set[str] = set()
        """The nodes on which an outdated worker has served requests without falling back to the CPU."""
        self._model_fits_gpu = False
        """True if some search for free nodes has reported that the new command's model fits a GPU."""

    @property
    def replaces_gpu_worker(self) -> bool:
        return bool(self._old_gpu_nodes)

    def record_old_gpu_nodes(self, serving_outdated: Iterable[ObservedWorker]) -> None:
        for observed in serving_outdated:
            if observed.worker.labels.get(ON_CPU) != "cpu":
                self._old_gpu_nodes.add(observed.worker.node_id)

    def handle_search_result(self, free: FreeNodes) -> None:
        if free.speed not in (None, CPU_SPEED):
            self._model_fits_gpu = True

    def exclude_cpu_only_nodes(self, free: FreeNodes) -> FreeNodes | None:
        """Returns the search result without the nodes that lack a GPU, or None if the model could get only a CPU.

        It returns the result unchanged if the old workers had no GPU, or the new model is not known to fit a GPU.
        """
        # Check whether the old workers' nodes have GPUs at all. `_old_gpu_nodes` can include CPU-only nodes, because a
        # worker without a model never reports that it runs on the CPU.
        old_workers_had_no_gpu = self._old_gpu_nodes.issubset(free.cpu_only_nodes)
        if old_workers_had_no_gpu or not self._model_fits_gpu:
            return free
        fits_some_node = bool(free.names_by_id) or free.has_busy_node
        if fits_some_node and free.speed == CPU_SPEED:
            return None
        with_gpu = {node_id: name for node_id, name in free.names_by_id.items() if node_id not in free.cpu_only_nodes}
        return free._replace(names_by_id=with_gpu)


def _fast_gpu_workers_by_node(workers: Iterable[ObservedWorker]) -> Counter[str]:
    on_fast_gpus = [observed for observed in workers if observed.gpu and observed.speed is SpeedClass.GPU]
    return Counter(observed.worker.node_id for observed in on_fast_gpus)
