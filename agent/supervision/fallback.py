"""The rule that keeps workers on fast GPUs. No I/O, and no clock.

A worker is a *fallback* if a fresh start would give it a faster `SpeedClass`. A fallback returns to that class
(`faster_nodes`, timed by `moves`), and an update adds no fallback (`SuccessorLimit`).

A request that names nodes or has a GPU requirement accepts any GPU. `hardware` reports no small GPU for it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from ...capabilities.values.speeds import NodeGpu, SpeedClass
from .sets import SeenWorker, WorkerSets
from .values import GPU_SPEED, FreeNodes, RoomSearch

# Seconds for which a successor waits for a fast GPU after its predecessor has gone.
_WAIT_SECONDS = 10.0


def _is_fallback(small: NodeGpu | None, others_here: int, on_fast_node: int) -> bool:
    """Follows `Starter.spread`: graphics come last, but a small APU comes before a node with more workers."""
    return small is NodeGpu.GRAPHICS or on_fast_node <= others_here


def faster_nodes(slow: Sequence[SeenWorker], sets: WorkerSets, free: FreeNodes, failed: Collection[str]) -> list[str]:
    """Returns those of the free, faster nodes that make one of the slow workers a fallback."""
    if any(seen.speed < SpeedClass.SMALL_GPU for seen in slow):
        return list(free.names)
    load = _load(sets.current)
    return [
        node
        for node in free.names
        if node not in failed and any(_is_fallback(it.gpu, load[it.worker.node_id] - 1, load[node]) for it in slow)
    ]


class SuccessorLimit:
    """Limits an update's next worker to fast GPUs, while the update owes the service a worker on one.

    So the workers on fast GPUs are replaced first, if need be in place, and a new command has its trial there.
    """

    def __init__(self) -> None:
        self._most_fast = self._owed = self._load = Counter[str]()
        self._vacated_at = -math.inf
        self._is_predecessor_gone = False
        self.is_on: bool = False
        self.is_waived: bool = False

    def follow(self, sets: WorkerSets, count: int, now: float, *, has_failed: bool, is_vacating: bool) -> None:
        established = sets.outdated + [seen for seen in sets.current if seen.is_proven]
        self._most_fast = max(self._most_fast, _on_fast_gpus(established), key=Counter[str].total)
        wanted = min(count, self._most_fast.total())
        self._is_predecessor_gone = _on_fast_gpus(sets.counted).total() < wanted
        # A worker that fills a vacancy, as after a higher count, replaces no outdated worker.
        fills_vacancy = len(sets.counted) < count and not has_failed
        staying = _on_fast_gpus(sets.counted if fills_vacancy else sets.current)
        self._owed = self._most_fast - staying if staying.total() < wanted else Counter[str]()
        self._load = _load(sets.current)
        if is_vacating:
            self._vacated_at = now

    def changes(self, search: RoomSearch, free: FreeNodes, lacked_s: float, now: float) -> bool:
        """Takes the answer to a search. Returns True if the limit begins or ends, so that the search is repeated."""
        if self.is_waived or not self._owed:
            self.is_on = False
        elif not self.is_on:
            self.is_on = self._risks_fallback(free)
        elif self._is_hopeless(search, free, min(lacked_s, now - self._vacated_at)):
            self.is_on, self.is_waived = False, True
        return self.is_on != search.needs_fast_gpu

    def cannot_wait(self) -> None:
        """Notes that a queued start has failed before it could get a GPU. Not every `start` accepts `node=None`."""
        if self.is_on and not self._is_predecessor_gone:
            self.is_on, self.is_waived = False, True

    def _risks_fallback(self, free: FreeNodes) -> bool:
        fewest = min(self._load[node] for node in self._owed)
        offered = [_is_fallback(gpu, self._load[node], fewest) for node, gpu in free.small_gpus.items()]
        return all(offered) if offered else free.may_get_small_gpu

    def _is_hopeless(self, search: RoomSearch, free: FreeNodes, waited_s: float) -> bool:
        suits = (free.names or free.is_busy) and free.speed in (None, GPU_SPEED)
        if not (suits or search.avoid):  # a node that is avoided for now may suit
            return True
        is_coming = free.names or free.swap or (free.clearable and not self._is_predecessor_gone)
        return not is_coming and waited_s >= _WAIT_SECONDS


def _on_fast_gpus(workers: Iterable[SeenWorker]) -> Counter[str]:
    return _load(seen for seen in workers if seen.gpu and seen.speed is SpeedClass.GPU)


def _load(workers: Iterable[SeenWorker]) -> Counter[str]:
    return Counter(seen.worker.node_id for seen in workers)
