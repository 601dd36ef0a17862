"""The history of runs and failures: recorded here, stored on disk, published, and merged with those of other nodes.

Each node publishes only what was recorded on it. To override a failure that another node recorded, this node publishes
the same record as overridden, with a slightly later expiry (`FailureRecord.lifted`). A later failure expires later
still. Times are those of the agent's `Clock`; the state file has wall time.

`daemon/parts` runs it; the API and embedding programs record runs in it, and read it for placements.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import attrs
import trio

from ...placement.experience.cluster_state import NO_STATE, ClusterState
from ...placement.experience.failures import FailureRecord, Failures, FailureScope
from ...placement.experience.history import History, history_from_plain, history_to_plain, joined
from ...placement.experience.observations import Observation
from ..errors import StateUnusable
from ..log import Log
from .clock import Clock
from .sections import HistoryPayload
from .state.directory import StateDirectory, load_checked
from .state.threads import write_in_thread

log: Log = Log("shoal.agent")

_HISTORY = "history"
# Seconds for which records are collected before they are stored and published together. The first record after a pause
# is published at once.
PUBLISH_SECONDS = 2.0
# Seconds for which the merged history is cached, because a merge reads the history of every node. Records made on this
# node enter the cache at once.
JOIN_SECONDS = 1.0


@attrs.frozen
class _MergedHistory:
    """The merged history. `others`: the other nodes' histories that it includes. `at`: the time of the merge."""

    others: Mapping[str, History]
    state: ClusterState
    at: float


class Histories:
    """This node's history, and the merged state for placements. `others` returns the histories of other nodes.

    The mapping from `others` must be immutable. Record only in trio's thread; `state` may be called in any thread.
    Times are whole seconds of `clock`.
    """

    def __init__(
        self,
        state: StateDirectory | None,
        publish: Callable[[bytes], None],
        others: Callable[[], Mapping[str, History]],
        clock: Clock | None = None,
    ) -> None:
        self.clock: Clock = clock or Clock()
        self._state = state
        self._publish = publish
        self._others = others
        self._lock = threading.Lock()
        self._saving = threading.Lock()
        """Held from reading the history until it is stored, so that no write undoes a later one."""
        self._own = _load_history(state, self.clock)
        self._pending: list[Observation] = []
        self._merged: _MergedHistory | None = None
        self._unpublished = trio.Event()
        self._published: bytes | None = None

    @property
    def own(self) -> History:
        """The history that was recorded on this node."""
        with self._lock:
            return self._merge_pending()

    def state(self, now: float, unix: float) -> ClusterState:
        """Returns the merged state for a placement.

        `now`: time of the view's clock; `unix`: the same moment in `Clock`. This node's records are included at once,
        and those of other nodes after at most `JOIN_SECONDS`.
        """
        return attrs.evolve(self._merged_state(now), epoch=unix - now)

    def observe(self, seen: Observation, *, lifts_failures: bool = True) -> None:
        """Records a run. A successful run deletes the failures of exactly this node and class of work."""
        with self._lock:
            self._pending.append(attrs.evolve(seen.normalised(), observed_at=float(int(seen.observed_at))))
        if seen.success and lifts_failures:
            self._clear_failures_after_success(
                FailureScope(node=seen.scope.node, workload_class=seen.scope.workload_class), seen.observed_at
            )
        self._unpublished.set()

    def fail(
        self, scope: FailureScope, failure_class: str, unix: float, uid: int | None = None
    ) -> FailureRecord | None:
        """Records a failure, and returns the merged record of its scope."""
        failures = self.own.failures.recorded(scope, failure_class, float(int(unix)), uid)
        self._replace_failures(failures, failures.get(scope))
        return self.failures.get(scope)

    def lift(self, scope: FailureScope, uid: int | None = None) -> None:
        """Overrides the failures of exactly this scope, including those that other nodes recorded."""
        record = self.failures.get(scope)
        if record is not None:
            lifted = record.lifted(uid)
            self._replace_failures(self.own.failures.succeeded(scope).merged([lifted]), lifted)

    @property
    def failures(self) -> Failures:
        """The failures that all nodes recorded."""
        return self._merged_state(None).failures

    def announce(self) -> None:
        """Publishes this node's history if it changed. An empty history is published only to replace an earlier one."""
        own = self.own
        payload = HistoryPayload(own).encode()
        if payload != self._published and (self._published is not None or own.observations or own.failures):
            self._published = payload
            self._publish(payload)

    async def close(self) -> None:
        """Saves the history if it has records that `run` has not saved yet."""
        if self._state is not None and self._unpublished.is_set():
            await write_in_thread(self.save)

    def save(self) -> None:
        """Stores the history. An error of the disk is logged; the history stays in memory."""
        if self._state is None:
            return
        with self._saving:
            value = [*history_to_plain(self.own.shifted(round(self.clock.wall_step))), self.clock.wall_clock_mark()]
            self._state.queue_for_retry(_HISTORY, value)
            try:
                self._state.save(_HISTORY, value)
            except StateUnusable as error:
                log.warning("history.not_stored", error=error.message)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Publishes and stores new records, collected for `PUBLISH_SECONDS`."""
        while True:
            await self._unpublished.wait()
            self._unpublished = trio.Event()
            with self._lock:
                self._own = self._merge_pending().pruned(self.clock.unix())
            self.announce()
            if self._state is not None:
                await write_in_thread(self.save)
            await trio.sleep(PUBLISH_SECONDS)

    def _merge_pending(self) -> History:
        """Merges the pending observations into this node's history, and returns it. The caller must hold the lock."""
        if self._pending:
            runs, self._pending = self._pending, []
            self._own = attrs.evolve(self._own, observations=self._own.observations.merged(runs))
            if self._merged is not None:
                state = self._merged.state
                state = attrs.evolve(state, observations=state.observations.merged(runs))
                self._merged = attrs.evolve(self._merged, state=state)
        return self._own

    def _replace_failures(self, failures: Failures, new: FailureRecord | None) -> None:
        """Replaces this node's failures. `new`: the added record, or None if records were removed."""
        with self._lock:
            self._own = attrs.evolve(self._merge_pending(), failures=failures)
            cached = self._merged
            if cached is not None and new is not None:
                state = attrs.evolve(cached.state, failures=cached.state.failures.merged((new,)))
                self._merged = attrs.evolve(cached, state=state)
            else:
                self._merged = None
        self._unpublished.set()

    def _merged_state(self, now: float | None) -> ClusterState:
        """Returns the merged history of all nodes. With `now`, other nodes' records may be up to `JOIN_SECONDS` old."""
        others = self._others()
        with self._lock:
            own, cached = self._merge_pending(), self._merged
        if cached is not None and (cached.others is others or (now is not None and now - cached.at < JOIN_SECONDS)):
            return cached.state
        merged = _MergedHistory(
            others, _merge_histories([*others.values(), own]), float("-inf") if now is None else now
        )
        with self._lock:
            # If something was recorded during the merge, the result is not cached.
            if self._merge_pending() is own:
                self._merged = merged
        return merged.state

    def _clear_failures_after_success(self, scope: FailureScope, unix: float) -> None:
        own = self._own.failures.get(scope)
        others = [history.failures.get(scope) for history in self._others().values() if history.failures]
        if any(record is not None and record.is_active(unix) for record in others):
            self.lift(scope)
        elif own is not None:
            self._replace_failures(self._own.failures.succeeded(scope), None)


def _merge_histories(histories: Iterable[History]) -> ClusterState:
    everything = joined(history for history in histories if history.observations or history.failures)
    if not everything.observations and not everything.failures:
        return NO_STATE
    return ClusterState(observations=everything.observations, failures=everything.failures)


def _load_history(state: StateDirectory | None, clock: Clock) -> History:
    """Returns the stored history with impossible times corrected, because the wall clock may have been wrong."""

    def decode(value: Any) -> History:
        now, history = clock.unix(), history_from_plain(value)
        return history.shifted(round(clock.wall_step_since(value[-1]))).bounded(now).pruned(now)

    return load_checked(state, _HISTORY, decode) or History()
