"""`Mover`: decides when a model that runs on the CPU for want of a GPU gets a worker on one.

A move only starts one worker above the count. `sets` then spares that one until it has proven itself, and takes one
on the CPU for the surplus. That needs no memory, so a standby agrees, and can finish the move.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import NamedTuple

from ...capabilities.values.phrases import exact_time
from .events import OrderBook
from .failures import FORGET_SECONDS
from .roles import Role
from .sets import WorkerSets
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
    """The moves of one supervisor. `why` says why a worker is still on the CPU; it is "" if that is not known."""

    def __init__(self, role: Role, book: OrderBook) -> None:
        self._role, self._book = role, book
        self._move: _Move | None = None
        self._free_since: dict[str, float] = {}
        self._failures = Counter[str]()
        self._next_search = -math.inf
        self._may_begin = self._seeks_gpu = False
        self.wants_search: bool = False
        self.why: str = ""

    @property
    def is_moving(self) -> bool:
        return self._move is not None

    @property
    def next_search(self) -> float:
        return self._next_search if self._seeks_gpu else math.inf

    def follow(self, sets: WorkerSets, now: float, *, has_starts: bool, may_end: bool, is_on_demand: bool) -> None:
        role = self._role
        is_settled = not has_starts and all(seen.is_proven or seen.is_on_cpu for seen in sets.current)
        if is_settled and (move := self._move):
            self._move = None
            if _on_gpus_of(move.node_id, sets) > move.earlier:
                del self._failures[move.node_id]
            else:
                self._failures[move.node_id] += 1
                self._free_since.pop(move.node_id, None)
        on_cpu = [seen for seen in sets.current if seen.is_on_cpu]
        if is_on_demand:  # its next wake tries a GPU anyway, so a move is not worth downtime, or a load for nobody
            on_cpu = [seen for seen in on_cpu if seen.is_used_again and not role.stops_first]
        # Without --update, this supervisor's command must not replace another one.
        is_own = bool(on_cpu) and all(role.is_like_own(seen.revision) for seen in on_cpu)
        is_in_charge = is_own and role.is_first and not (role.is_outdated or role.revision.is_trial or sets.outdated)
        self._seeks_gpu = is_in_charge and not role.older_release_on
        self.wants_search = now >= self.next_search
        self._may_begin = is_settled and may_end and len(sets.current) == role.count and not sets.ending
        if not is_in_charge:
            self.why = ""
        elif role.older_release_on:
            self._explain(f"the supervisor on {role.older_release_on} has an earlier release, and would undo a move")

    def choose(self, free: FreeNodes, sets: WorkerSets, now: float) -> str | None:
        """Takes the nodes with a free GPU. Returns the id of the one to move to, if it is time for that."""
        has_watched = now < self._next_search + _SEARCH_SECONDS
        self._free_since = {node: self._free_since.get(node, now) if has_watched else now for node in free.names}
        self._next_search = now + _SEARCH_SECONDS
        if self._move is not None or len(sets.current) > self._role.count:
            return None
        if not free.names:
            self._explain(free.why_none)
            return None
        waits = {node: _FREE_SECONDS << self._failures[node] for node in free.names}
        if not self._role.stops_first:  # otherwise each failed move means downtime
            waits = {node: min(seconds, FORGET_SECONDS) for node, seconds in waits.items()}
        due = [node for node in free.names if now >= self._free_since[node] + waits[node]]
        best = min(due or free.names, key=lambda node: (waits[node], _on_gpus_of(node, sets)))
        name = free.names[best]
        if due and self._may_begin:
            self._move, self.why = _Move(best, name, _on_gpus_of(best, sets)), f"it is moving to a GPU of {name}"
            return best
        did = f"a move to {name} has failed; the next comes" if self._failures[best] else f"it moves to {name}"
        self._explain(f"{did} when a GPU there has been free for {exact_time(waits[best])}")
        return None

    def _explain(self, why: str) -> None:
        if why != self.why:
            self.why = why
            self._book.tell(f"the model runs on the CPU: {why}")


def _on_gpus_of(node_id: str, sets: WorkerSets) -> int:
    return sum(seen.worker.node_id == node_id and not seen.is_on_cpu for seen in sets.current)
