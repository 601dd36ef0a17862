"""`Mover`: decides when a `fallback` gets a successor of a faster class.

A move only starts one worker above the count. `sets` then spares that one until it has proven itself, and takes a
fallback for the surplus. That needs no memory, so a standby agrees, and can finish the move.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from typing import NamedTuple

from ...capabilities.values.phrases import and_more, exact_time
from ...capabilities.values.speeds import SpeedClass
from ..client.worker_labels import ON_SMALL_GPU, WHY_ON_CPU
from .events import OrderBook
from .failures import FORGET_SECONDS
from .fallback import faster_nodes
from .roles import Role
from .sets import SeenWorker, WorkerSets
from .values import FreeNodes

# Seconds for which a GPU must be free before a model moves there. It doubles with each move that fails on that node.
_FREE_SECONDS = 30
# Seconds between two searches for a GPU. In a cluster without one they never end.
_SEARCH_SECONDS = 5.0


class _Move(NamedTuple):
    """`earlier`: how many workers were on the GPUs of this node before."""

    node_id: str
    node: str
    earlier: int


class Mover:
    """The moves of one supervisor. `slow`: the workers that would move next. `labels` say why they have not."""

    def __init__(self, role: Role, book: OrderBook) -> None:
        self._role, self._book = role, book
        self._move: _Move | None = None
        self._free_since: dict[str, float] = {}
        self._failures = Counter[str]()
        self._next_search = -math.inf
        self._may_begin = self._seeks_gpu = False
        self.wants_search: bool = False
        self.slow: list[SeenWorker] = []
        self.labels: dict[str, str] = {}

    @property
    def needs_fast_gpu(self) -> bool:
        return any(seen.speed is SpeedClass.SMALL_GPU for seen in self.slow)

    @property
    def is_moving(self) -> bool:
        return self._move is not None

    @property
    def next_search(self) -> float:
        return self._next_search if self._seeks_gpu else math.inf

    def follow(self, sets: WorkerSets, now: float, *, has_starts: bool, may_end: bool, is_on_demand: bool) -> None:
        role, slowest = self._role, min((seen.speed for seen in sets.current), default=SpeedClass.GPU)
        self.slow = [seen for seen in sets.current if seen.speed == slowest < SpeedClass.GPU]
        is_settled = not has_starts and all(seen.is_proven or seen in self.slow for seen in sets.current)
        if is_settled and (move := self._move):
            self._move = None
            if _on_gpus_of(move.node_id, sets) > move.earlier:
                del self._failures[move.node_id]
            else:
                self._failures[move.node_id] += 1
                self._free_since.pop(move.node_id, None)
        if is_on_demand:  # its next wake tries a GPU anyway, so a move is not worth downtime, or a load for nobody
            self.slow = [seen for seen in self.slow if seen.is_used_again and not role.stops_first]
        # Without --update, this supervisor's command must not replace another one.
        is_own = bool(self.slow) and all(role.is_like_own(seen.revision) for seen in self.slow)
        is_in_charge = is_own and role.is_first and not (role.is_outdated or role.revision.is_trial or sets.outdated)
        self._seeks_gpu = is_in_charge and (self.needs_fast_gpu or not role.older_release_on)
        self.wants_search = now >= self.next_search
        self._may_begin = is_settled and may_end and len(sets.current) == role.count and not sets.ending
        if not is_in_charge:
            self.labels = {}
        elif not self._seeks_gpu:
            self._explain(f"the supervisor on {role.older_release_on} has an earlier release, and would undo a move")

    def choose(self, free: FreeNodes, sets: WorkerSets, failed: Collection[str], now: float) -> str | None:
        """Takes the nodes with a free GPU. Returns the id of the one to move to, if it is time for that."""
        nodes = faster_nodes(self.slow, sets, free, failed)
        has_watched = now < self._next_search + _SEARCH_SECONDS
        self._free_since = {node: self._free_since.get(node, now) if has_watched else now for node in nodes}
        self._next_search = now + _SEARCH_SECONDS
        if self._move is not None or len(sets.current) > self._role.count:
            return None
        if not nodes:
            self._explain("" if self.needs_fast_gpu else free.why_none)  # a small GPU may be the best that there is
            return None
        waits = {node: _FREE_SECONDS << self._failures[node] for node in nodes}
        if not self._role.stops_first:  # otherwise each failed move means downtime
            waits = {node: min(seconds, FORGET_SECONDS) for node, seconds in waits.items()}
        due = [node for node in nodes if now >= self._free_since[node] + waits[node]]
        best = min(due or nodes, key=lambda node: (waits[node], _on_gpus_of(node, sets)))
        name = free.names[best]
        if self.needs_fast_gpu and (free.sleeper or not self._role.all_leave_small_gpus):
            but = f", but {free.sleeper} may need it when it wakes" if free.sleeper else ""
            self._explain(f"a faster GPU is free on {name}{but}; to move there, restart the service (--restart)")
            return None
        if due and self._may_begin:
            self._move = _Move(best, name, _on_gpus_of(best, sets))
            self._explain(f"it is moving to a GPU of {name}")
            return best
        did = f"a move to {name} has failed; the next comes" if self._failures[best] else f"it moves to {name}"
        self._explain(f"{did} when a GPU there has been free for {exact_time(waits[best])}")
        return None

    def _explain(self, why: str) -> None:
        text, labels = f"the model runs on the CPU: {why}", {WHY_ON_CPU: why}
        if self.needs_fast_gpu:
            nodes = sorted({seen.worker.node for seen in self.slow})
            text = f"it runs on the small GPU of {and_more(nodes[:2], len(nodes))}: {why}"
            labels = {ON_SMALL_GPU: text}
        if why and labels != self.labels and not self.is_moving:
            self._book.tell(text)
        self.labels = labels if why else {}


def _on_gpus_of(node_id: str, sets: WorkerSets) -> int:
    return sum(seen.worker.node_id == node_id and seen.speed > SpeedClass.OFFLOAD for seen in sets.current)
