"""`Waker`: says when an on-demand service needs its worker, backs off after failed loads, and names the `Phase`.

The supervisor only starts the worker. Its node stops it (`node/claims/eviction`), so that needs no supervisor.

The backoff is for all nodes together, and much longer than that of ordinary workers, because each try may evict a
model that works. No I/O, and no clock.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from ...capabilities.values.phrases import exact_time
from ..client.on_demand import LOAD_FAILED, DemandState, Phase, demand_state
from ..client.worker_labels import COUNT, IDLE
from .roles import Role
from .sets import SeenWorker, WorkerSets
from .values import FreeNodes, WorkersView

if TYPE_CHECKING:
    from ..client.values import Label

# Bounds in seconds of the backoff, which doubles with each failed load.
_FIRST_PAUSE, _LONGEST_PAUSE = 10, 600
# Seconds for which no worker is started after a young one has vanished. Only its job's result tells a crash from a
# cancel, and a cancelled job ends much later.
_CAUSE_SECONDS = 2.0
# Seconds for which a start may wait for something other than an eviction before it counts as blocked. A login and the
# moment between a grant and its worker look like that too.
_BLOCKED_SECONDS = 10.0


class Waker:
    """The demand for one service. `failed_nodes`: the ids of the nodes that the next start leaves out if it can."""

    def __init__(self, idle_seconds: int) -> None:
        self._idle_seconds = idle_seconds
        self.is_on_demand: bool = False
        """True if this supervisor or the acting one has an idle time. It is False until the first view."""
        self.wants_worker: bool = False
        self.failed_nodes: set[str] = set()
        self.vanished: SeenWorker | None = None
        """The last worker, if it has vanished before its proof."""
        self._pause, self._paused_until, self._doubt_until = 0, -math.inf, -math.inf
        self._progress_at = -math.inf
        self._waits_for = self._last_stop = ""

    def follow(self, view: WorkersView, role: Role, sets: WorkerSets, now: float, *, is_updating: bool) -> None:
        acting = demand_state(view.supervisors)
        self.is_on_demand = self._idle_seconds > 0 or acting is not None
        if role.is_first:
            # An update loads its command once, to try it. A worker in use is replaced before its node drains.
            is_needed = view.is_awaited or is_updating or (view.is_used and bool(sets.retiring))
        else:  # a standby is needed only if the acting supervisor does not react
            is_needed = view.is_awaited and acting is not None and acting.phase is Phase.ASLEEP
        was_wanted, self.wants_worker = self.wants_worker, is_needed and not self.is_paused(now)
        if sets.counted:
            self._last_stop, self.vanished = "", None
        if view.old_claims:
            self._progress_at, self._waits_for = now, "its previous worker is still stopping"
        elif sets.counted or not was_wanted:
            self._progress_at, self._waits_for = now, ""

    def searched(self, free: FreeNodes, now: float) -> None:
        if free.swap:
            self._progress_at, self._waits_for = now, f"in the wait queue: {free.swap}"
        elif not self.is_blocked(now):  # afterwards the text stays, because each change of it is gossiped
            self._waits_for = free.why_none

    def is_blocked(self, now: float) -> bool:
        return now >= self._progress_at + _BLOCKED_SECONDS

    def is_paused(self, now: float) -> bool:
        return now < max(self._paused_until, self._doubt_until)

    def failed(self, node_id: str | None, now: float) -> None:
        if node_id is not None:
            self.failed_nodes.add(node_id)
        self._pause = min(_LONGEST_PAUSE, 2 * self._pause or _FIRST_PAUSE)
        self._paused_until, self.wants_worker, self.vanished = now + self._pause, False, None

    def doubt(self, seen: SeenWorker, now: float) -> None:
        self.vanished, self._doubt_until = seen, now + _CAUSE_SECONDS

    def succeeded(self, node_id: str) -> None:
        self.failed_nodes.discard(node_id)
        self._pause, self._paused_until = 0, -math.inf

    def stopped(self, seen: SeenWorker, why: str) -> None:
        """Notes a worker that its node has stopped, as for an eviction. That is no failure."""
        self._last_stop = f"its worker on {seen.worker.node} {why}"
        if seen.has_served:
            self.succeeded(seen.worker.node_id)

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
