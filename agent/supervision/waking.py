"""`Waker`: says when an on-demand service needs its worker, backs off after failed loads, and names the `Phase`.

The supervisor only starts the worker. Its node stops it (`node/claims/eviction`), so that needs no supervisor.

The backoff is for all nodes together, and much longer than that of ordinary workers, because each try may evict a
model that works. Before the first backoff, other nodes get their `tries`. No I/O, and no clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from ...capabilities.values.phrases import exact_time
from ..client.on_demand import ALONE, LOAD_FAILED, DemandState, Phase, demand_state
from ..client.worker_labels import COUNT, IDLE, MISTAKE
from .failures import FailureMemory
from .roles import Role
from .sets import SeenWorker, WorkerSets
from .tries import Tries, Try
from .values import FreeNodes, Revision, RoomSearch, StartFailure, WorkersView

if TYPE_CHECKING:
    from ..client.values import Label, Worker

# Bounds in seconds of the backoff, which doubles with each failed load.
_FIRST_PAUSE, _LONGEST_PAUSE = 10, 600
# Seconds for which no worker is started after a young one has vanished. Only its job's result tells a crash from a
# cancel, and a cancelled job ends much later.
_CAUSE_SECONDS = 2.0
# Seconds for which a start may wait for something other than an eviction before it counts as blocked. A login and the
# moment between a grant and its worker look like that too.
_BLOCKED_SECONDS = 10.0


class Waker:
    """The demand for one service. `round_failed` is called with the revision whenever a backoff begins."""

    def __init__(self, idle_seconds: int, failures: FailureMemory, round_failed: Callable[[Revision], None]) -> None:
        self._idle_seconds, self._failures, self._round_failed = idle_seconds, failures, round_failed
        self.is_on_demand: bool = False
        """True if this supervisor or the acting one has an idle time. It is False until the first view."""
        self.wants_worker: bool = False
        self._tries, self._try = Tries(failures), Try()
        self._failing: Revision | None = None
        """The revision whose load has exited, while its round goes on."""
        self._vanished: SeenWorker | None = None
        """The last worker, if it has vanished before its proof."""
        self._pause, self._paused_until, self._doubt_until = 0, -math.inf, -math.inf
        self._progress_at, self._has_proven_worker = -math.inf, False
        self._waits_for = self._last_stop = ""

    def follow(self, view: WorkersView, role: Role, sets: WorkerSets, now: float, *, is_updating: bool) -> None:
        acting = demand_state(view.supervisors)
        self.is_on_demand = self._idle_seconds > 0 or acting is not None
        self._has_proven_worker = any(seen.is_proven and seen.serves for seen in sets.current)
        if role.is_first:
            # An update loads its command once, to try it. A worker in use is replaced before its node drains.
            is_needed = view.is_awaited or is_updating or (view.is_used and bool(sets.retiring))
        else:  # a standby is needed only if the acting supervisor does not react
            is_needed = view.is_awaited and acting is not None and acting.phase is Phase.ASLEEP
        if self._failing is not None and not (is_needed or sets.loading):
            self._back_off(self._failing, now)
        was_wanted, self.wants_worker = self.wants_worker, is_needed and not self.is_paused(now)
        if self.wants_worker and not (was_wanted or sets.loading):
            self._tries.forget_searches()
        if sets.counted:
            self._last_stop = ""
        if view.old_claims:
            self._progress_at, self._waits_for = now, "its previous worker is still stopping"
        elif sets.counted or not was_wanted:
            self._progress_at, self._waits_for = now, ""

    def narrowed(self, search: RoomSearch) -> RoomSearch:
        """Returns the search for the next try."""
        self._try = self._tries.best or Try()
        return self._try.narrowed(search)

    def accepts(self, free: FreeNodes, now: float) -> bool:
        """Takes the answer to that search. Returns False if another try is better, or if the round is over."""
        tries = self._tries
        self._note_progress(free, now)
        tries.searched(self._try, free, is_blocked=self.is_blocked(now))
        if tries.best == self._try:
            return True
        self._progress_at, self._waits_for = now, ""
        if tries.best is None and self._failing is not None:
            self._back_off(self._failing, now)
        elif tries.best is None:
            tries.start_over()
        return False

    def _note_progress(self, free: FreeNodes, now: float) -> None:
        if free.swap:
            self._progress_at, self._waits_for = now, f"in the wait queue: {free.swap}"
        elif free.behind:
            self._waits_for = f"the nodes that fit are busy; it waits for {free.behind}"
        elif not self.is_blocked(now):  # afterwards the text stays, because each change of it is gossiped
            self._waits_for = free.why_none

    def is_blocked(self, now: float) -> bool:
        return now >= self._progress_at + _BLOCKED_SECONDS

    def is_paused(self, now: float) -> bool:
        return now < max(self._paused_until, self._doubt_until)

    def job_failed(self, number: int, failure: StartFailure, listed: Iterable[SeenWorker], now: float) -> bool:
        """Takes the failure of a start whose worker is `listed` or has vanished. Returns True if that was a load."""
        for seen in (*listed, self._vanished):
            if seen is None or seen.is_proven or seen.ended_at is not None:
                continue
            if seen.latest_start != number or failure.node_id not in (None, seen.worker.node_id):
                continue
            seen.ended_at = now
            may_go_on = not (seen.has_served or MISTAKE in seen.worker.labels)
            self.failed(seen.worker.node_id, seen.revision, now, failure if may_go_on else None)
            return True
        return False

    def failed(self, node_id: str | None, revision: Revision, now: float, exited: StartFailure | None = None) -> None:
        """Notes a failed load. Only the first round goes on, and only after a load that has `exited`.

        A load that hangs, or a crash soon after the load, would cost too much on each further node.
        """
        self._failures.load_failed(node_id, now)
        if self._has_proven_worker:  # only a move has failed, and no request with it
            return
        if node_id is not None:
            self._tries.failed(node_id, exited.neighbours if exited else frozenset())
        if node_id is None or exited is None or self._pause:
            self._back_off(revision, now)
        else:
            self._failing, self._vanished, self._doubt_until, self._progress_at = revision, None, -math.inf, now

    def _back_off(self, revision: Revision, now: float) -> None:
        self._failing = None
        self._tries.end_round()
        self._round_failed(revision)
        self._pause = min(_LONGEST_PAUSE, 2 * self._pause or _FIRST_PAUSE)
        self._paused_until, self.wants_worker, self._vanished = now + self._pause, False, None

    def doubt(self, seen: SeenWorker, now: float) -> None:
        self._vanished, self._doubt_until = seen, now + _CAUSE_SECONDS

    def loaded(self, worker: Worker) -> None:
        """Notes a worker that has become ready. The backoff is reset only when it has `succeeded`."""
        self._tries.loaded(worker.node_id, worker.instance, is_alone=ALONE in worker.labels)
        self._failing = self._vanished = None

    def succeeded(self) -> None:
        self._pause, self._paused_until = 0, -math.inf

    def stopped(self, seen: SeenWorker, why: str) -> None:
        """Notes a worker that its node has stopped, as for an eviction. That is no failure."""
        self._last_stop = f"its worker on {seen.worker.node} {why}"

    def labels(self, sets: WorkerSets, now: float) -> dict[str, Label]:
        """A standby of an earlier release goes by the count. So the count is 1 only while there is a worker."""
        if not self._idle_seconds:
            return {}
        labels = {IDLE: self._idle_seconds, COUNT: int(any(sets)), **self._state(sets, now).labels}
        return {**labels, LOAD_FAILED: True} if self._pause else {**labels}

    def _state(self, sets: WorkerSets, now: float) -> DemandState:
        if sets.serving:
            return DemandState(Phase.AWAKE)
        if now < self._paused_until:
            return DemandState(Phase.FAILED, f"its load has failed, so it backs off for {exact_time(self._pause)}")
        if now < self._doubt_until:
            return DemandState(Phase.WAKING)
        if sets.loading:
            return DemandState(Phase.WAKING, f"it is loading on {sets.loading[0].worker.node}")
        if sets.counted:
            return DemandState(Phase.AWAKE)
        if not self.wants_worker:
            return DemandState(Phase.ASLEEP, self._last_stop)
        if self.is_blocked(now):
            return DemandState(Phase.BLOCKED, self._waits_for or "its job has not started; see shoal jobs")
        return DemandState(Phase.WAKING, self._waits_for)
