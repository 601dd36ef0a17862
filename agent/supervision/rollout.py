"""`Rollout`: paces an update, and decides if its revision is proven or given up.

A step begins when every new worker has proven itself. It asks for one worker above the count, whose proof makes an
outdated one a surplus. Without room, an outdated worker ends first. So an update takes at most one serving worker away.
"""

from __future__ import annotations

import enum
from collections.abc import Collection

from ...capabilities.values.phrases import counted
from ..client.worker_labels import ON_CPU
from .events import OrderBook, SupervisorEvent, warning
from .fallback import SuccessorLimit
from .roles import Role
from .sets import SeenWorker, WorkerSets, first_to_end
from .values import CPU_SPEED, STEADY_SECONDS, FreeNodes, GiveUp, Revision

_MOST_FAILURES = 2
# Seconds in which a new worker must take the room of one that ended first. It may need more than that one had.
_REFILL_SECONDS = 60.0
# Seconds without room after which a worker ends first although others are missing. Another supervisor may just have
# ended one, whose room is free only after its drain and its grace.
_SHORTFALL_SECONDS = 180.0
_NO_FALLBACK = "the new command has failed on a GPU; to run it on a node without one, choose that node with --on"


class _UpdateState(enum.Enum):
    IDLE = enum.auto()
    REPLACING = enum.auto()
    """From when this supervisor acts and finds an outdated worker, until the last new worker has proven itself."""
    GIVEN_UP = enum.auto()


class Rollout:
    """The update of one supervisor. Without outdated workers it does nothing."""

    def __init__(self, role: Role, book: OrderBook) -> None:
        self._role, self._book = role, book
        self._state, self._failures = _UpdateState.IDLE, 0
        self._gap_since: float | None = None
        """Set from the end of a worker to the proof of its replacement: since when nothing has used that room."""
        self._served_on: dict[str, str] = {}
        """The names by id of the nodes on which outdated workers have served."""
        self._ran_on_gpu: set[str] = set()
        """Those on which an outdated worker had not fallen back to the CPU."""
        self._fits_gpu = self._has_refused_cpu = False
        self._used_at = 0.0
        """When a worker of this update last had a claim."""
        self.limit: SuccessorLimit = SuccessorLimit()
        self.wants_worker: bool = False

    @property
    def has_failed_twice(self) -> bool:
        return self._role.revision.is_trial and self._failures >= _MOST_FAILURES

    @property
    def is_under_way(self) -> bool:
        return self._state is _UpdateState.REPLACING and self._role.is_first and not self._role.is_outdated

    @property
    def must_keep_gpu(self) -> bool:
        return self._role.revision.is_trial and bool(self._ran_on_gpu)

    def without_fallback(self, free: FreeNodes, failed_nodes: Collection[str], now: float) -> FreeNodes:
        """Keeps a trial that has failed on a GPU off the nodes without one, where it would pass for healthy."""
        self._fits_gpu |= free.speed not in (None, CPU_SPEED)
        if not (self.must_keep_gpu and self._fits_gpu and failed_nodes) or self._ran_on_gpu.issubset(free.cpu_only):
            return free
        if free.speed != CPU_SPEED or not (free.names or free.is_busy):
            names = {node_id: name for node_id, name in free.names.items() if node_id not in free.cpu_only}
            return free._replace(names=names)
        self._has_refused_cpu = True
        self._gap_since = self._gap_since or now  # no GPU may be left for the second failure
        return free._replace(names={}, why_none=_NO_FALLBACK, is_busy=False, clearable=())

    def failed(self, revision: Revision) -> None:
        """Notes that a worker has failed before its proof."""
        if (
            self._role.is_like_own(revision) and self._role.is_first
        ):  # a standby cannot tell a failure from an ordered end
            self._failures += 1

    def proven(self) -> None:
        """Notes that a worker of this revision has proven itself."""
        self._gap_since = None
        self.limit.is_on = self.limit.is_waived = False
        if self._role.revision.is_trial and not self._role.is_given_up:
            self._role.prove()

    def follow(self, sets: WorkerSets, now: float, *, is_vacating: bool, may_end: bool) -> None:
        role, number = self._role, self._role.revision.number
        is_proving = not all(seen.is_proven for seen in sets.current)
        may_step = role.is_first and may_end and not is_proving
        if self._gap_since is not None and (is_vacating or not may_step):
            self._gap_since = now
        lacks_room = self._gap_since is not None and now >= self._gap_since + _REFILL_SECONDS
        if is_vacating or sets.ending or not self.has_failed_twice:
            self._used_at = now
        # The earlier command must find the fast GPU free, or the rollback would take a small one.
        holds_gpu = self.limit.is_on and now < self._used_at + STEADY_SECONDS
        has_failed = role.is_given_up or lacks_room or (self.has_failed_twice and not holds_gpu)
        if role.revision.is_trial and has_failed:
            self._give_up("could not be started in place of an old worker" if lacks_room else "failed twice")
            return
        self.wants_worker = bool(sets.outdated) and may_step
        is_over = not (sets.outdated or is_proving or role.revision.is_trial) and self._gap_since is None
        if sets.outdated and role.is_first:
            self._state = _UpdateState.REPLACING
            progress = f"rolling update to revision {number}: {counted(len(sets.outdated), 'worker')} left to replace"
            self._book.once("update", SupervisorEvent(progress))
            serving = [seen.worker for seen in sets.outdated if seen.serves]
            self._served_on |= {worker.node_id: worker.node for worker in serving}
            self._ran_on_gpu |= {worker.node_id for worker in serving if worker.labels.get(ON_CPU) != "cpu"}
        elif is_over and self._state is _UpdateState.REPLACING:
            self._state = _UpdateState.IDLE
            self._book.forget("update")
            if not role.is_outdated:
                self._book.tell(f"the update to revision {number} is done")
        if self.is_under_way:
            is_failing = role.revision.is_trial and self._failures > 0
            self.limit.follow(sets, role.count, now, has_failed=is_failing, is_vacating=is_vacating)
        else:
            self.limit = SuccessorLimit()

    def _give_up(self, why: str) -> None:
        self._role.give_up()
        if self._state is not _UpdateState.GIVEN_UP:
            self._state, number = _UpdateState.GIVEN_UP, self._role.revision.number
            if self._has_refused_cpu:
                why += f": {_NO_FALLBACK}"
            self._book.add(warning(f"revision {number} has failed: its first worker {why}"), GiveUp(number))

    def is_held_by(self, failing: Collection[str]) -> bool:
        """Returns True if new workers fail where an old one served. They would probably fail in the next one's room."""
        nodes = " and ".join(name for node_id, name in self._served_on.items() if node_id in failing)
        if is_held := bool(nodes) and not self._role.revision.is_trial:
            advice = "fix the cause, or exclude the node with --avoid"
            text = f"new workers fail on {nodes}, so the remaining old workers keep running; {advice}"
            self._book.once("held", warning(text))
        return is_held

    def make_room(self, sets: WorkerSets, nodes: Collection[str], lacked_s: float, now: float) -> SeenWorker | None:
        """Returns the outdated worker on one of these nodes that ends first, if it is time for that."""
        candidates = first_to_end([seen for seen in sets.outdated if seen.worker.node_id in nodes], self._role, 1)
        is_short = len(sets.serving) < self._role.count
        awaits_refill = is_short and self._gap_since is not None
        if not candidates or awaits_refill:
            return None
        (seen,) = candidates
        if lacked_s < (_SHORTFALL_SECONDS if is_short and seen.serves else STEADY_SECONDS):
            return None
        if sets.serving == [seen] and not self._role.stops_first:
            self._book.add(warning("has no room for a second worker, so callers will wait until the new one is ready"))
        self._gap_since = now
        return seen
