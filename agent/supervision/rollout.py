"""`Rollout`: paces an update, and decides if its revision is proven or given up.

A step begins when every new worker has proven itself. It asks for one worker above the count, whose proof makes an
outdated one a surplus. Without room, an outdated worker ends first. So an update takes at most one serving worker away.
"""

from __future__ import annotations

from collections.abc import Collection

from . import events
from .roles import Role
from .sets import SeenWorker, WorkerSets, first_to_end
from .values import STEADY_SECONDS

_MOST_FAILURES = 2
# Seconds in which a new worker must take the room of one that ended first. It may need more than that one had.
_REFILL_SECONDS = 60.0
# Seconds without room after which a worker ends first although others are missing. Another supervisor may just have
# ended one, whose room is free only after its drain and its grace.
_SHORTFALL_SECONDS = 180.0


class Rollout:
    """The update of one supervisor. Without outdated workers it does nothing."""

    def __init__(self, role: Role, book: events.OrderBook) -> None:
        self._role, self._book = role, book
        self._failures = 0
        self._gap_since: float | None = None
        """Set from the end of a worker to the proof of its replacement: since when nothing has used that room."""
        self._served_on: dict[str, str] = {}
        """The names by id of the nodes on which outdated workers have served."""
        self.wants_worker: bool = False
        self.is_under_way: bool = False
        """True until the last new worker has proven itself."""

    def failed(self) -> None:
        """Notes that a worker of this revision has failed before its proof."""
        if self._role.is_first:  # a standby cannot tell a failure from an ordered end
            self._failures += 1

    def proven(self) -> None:
        """Notes that a worker of this revision has proven itself."""
        self._gap_since = None
        if self._role.revision.is_trial and not self._role.is_given_up:
            self._role.prove()

    def follow(self, sets: WorkerSets, now: float, *, is_vacating: bool, may_end: bool) -> None:
        role, number = self._role, self._role.revision.number
        is_proving = not all(seen.is_proven for seen in sets.current)
        if self._gap_since is not None and (is_vacating or is_proving or not may_end or not role.is_first):
            self._gap_since = now
        lacks_room = self._gap_since is not None and now >= self._gap_since + _REFILL_SECONDS
        if role.revision.is_trial and (role.is_given_up or lacks_room or self._failures >= _MOST_FAILURES):
            role.give_up()
            self._book.once("trial", events.UpdateGivenUp(number, lacks_room), state=number)
            return
        self.wants_worker = bool(sets.outdated) and role.is_first and may_end and not is_proving
        if sets.outdated and role.is_first:
            self._book.once("update", events.UpdateProgress(number, len(sets.outdated)))
            self._served_on |= {seen.worker.node_id: seen.worker.node for seen in sets.outdated if seen.serves}
        is_over = not (is_proving or sets.outdated) and self._gap_since is None
        self.is_under_way = role.is_first and not (is_over or role.is_outdated) and self._book.is_open("update")
        if is_over and self._book.close("update") and not role.is_outdated:
            self._book.add(events.UpdateDone(number))

    def is_held_by(self, failing: Collection[str]) -> bool:
        """Returns True if new workers fail where an old one served. They would probably fail in the next one's room."""
        nodes = tuple(name for node_id, name in self._served_on.items() if node_id in failing)
        if is_held := bool(nodes) and not self._role.revision.is_trial:
            self._book.once("held", events.UpdateHeld(nodes))
        return is_held

    def make_room(self, sets: WorkerSets, nodes: Collection[str], lacked_s: float, now: float) -> SeenWorker | None:
        """Returns the outdated worker on one of these nodes that ends first, if it is time for that."""
        candidates = first_to_end([seen for seen in sets.outdated if seen.worker.node_id in nodes], self._role, 1)
        is_whole = len(sets.serving) >= self._role.count
        if not candidates or lacked_s < STEADY_SECONDS or (self._gap_since is not None and not is_whole):
            return None
        (seen,) = candidates
        if seen.serves and not is_whole and lacked_s < _SHORTFALL_SECONDS:
            return None
        if sets.serving == [seen]:
            self._book.add(events.CallersWait())
        self._gap_since = now
        return seen
