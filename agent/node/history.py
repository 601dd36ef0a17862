"""Records the runs and failures of workloads, stores and gossips them, and merges them with those of other nodes.

Each node gossips only what was recorded on it, so it cannot delete a failure that another node recorded. Instead it
gossips a tombstone: the same failure, marked as cancelled and with a slightly later expiry (`FailureRecord.lifted`).
The later expiry wins in a merge, so a new failure in turn replaces the tombstone.

Timestamps come from the agent's `Clock`, except in the state file, which has wall time.

`daemon/parts` runs `Histories`. The API and programs that embed an agent add runs to it, and read it to place work.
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
from .state.directory import StateDirectory, load_and_decode_state
from .state.threads import write_in_thread

log: Log = Log("shoal.agent")

_HISTORY_FILE = "history"
# The seconds for which new runs and failures of workloads are batched before they are saved and gossiped. The first run
# or failure after a quiet period is gossiped at once.
PUBLISH_SECONDS = 2.0
# The seconds for which the merged run history of all nodes is cached, because a merge reads every node's history. Runs
# and failures that are recorded on this node are added to the cache at once.
JOIN_SECONDS = 1.0


@attrs.frozen
class _MergedHistory:
    """A cached merge of the run histories of all nodes.

    `others` has the other nodes' histories that went into the merge, and `at` is the time of the merge.
    """

    others: Mapping[str, History]
    state: ClusterState
    at: float


class Histories:
    """Keeps this node's history of runs and failures, and merges it with other nodes' histories for placing work.

    Runs and failures may be recorded only in trio's thread, but `state` may be called in any thread. Timestamps are
    whole seconds of `clock`.
    """

    def __init__(
        self,
        state: StateDirectory | None,
        publish: Callable[[bytes], None],
        others: Callable[[], Mapping[str, History]],
        clock: Clock | None = None,
    ) -> None:
        """Loads this node's history of workload runs and failures from the state directory, if there is one.

        `publish` gossips this node's encoded history. `others` must return the other nodes' histories as an immutable
        mapping.
        """
        self.clock: Clock = clock or Clock()
        self._state = state
        self._publish = publish
        self._others = others

        # The history in memory is read from several threads, so `_lock` guards it.
        self._lock = threading.Lock()
        self._own = _load_run_history_from_disk(state, self.clock)
        self._pending: list[Observation] = []
        """The runs that have been recorded, but not yet added to this node's history."""
        self._merged: _MergedHistory | None = None
        """A cache of all nodes' histories, merged into one."""

        # A background task saves and gossips the history after it changes.
        self._has_unpublished_changes = trio.Event()
        self._published: bytes | None = None
        """The encoded history that was gossiped last."""
        self._save_lock = threading.Lock()
        """Lets only one thread save the history at a time, so that an old copy cannot overwrite a newer one."""

    @property
    def own(self) -> History:
        """The runs and failures that were recorded on this node."""
        with self._lock:
            return self._flush_buffered_runs_into_history()

    def state(self, now: float, unix: float) -> ClusterState:
        """Returns the runs and failures that all nodes have recorded, for use in a placement decision.

        `now` is the current monotonic time, and `unix` is the same moment on the agent's Unix clock. What this node
        records is included at once. What other nodes record is included after at most `JOIN_SECONDS`.
        """
        return attrs.evolve(self._get_merged_history(now), epoch=unix - now)

    def observe(self, seen: Observation, *, lifts_failures: bool = True) -> None:
        """Records one run of a workload.

        If the run succeeded and `lifts_failures` is True, this also clears the failures that were recorded for exactly
        the same node and workload class.
        """
        with self._lock:
            self._pending.append(attrs.evolve(seen.normalised(), observed_at=float(int(seen.observed_at))))
        if seen.success and lifts_failures:
            self._clear_failures_after_success(
                FailureScope(node=seen.scope.node, workload_class=seen.scope.workload_class), seen.observed_at
            )
        self._has_unpublished_changes.set()

    def fail(
        self, scope: FailureScope, failure_class: str, unix: float, uid: int | None = None
    ) -> FailureRecord | None:
        """Records that a kind of workload has failed on a node. `scope` names the node and the kind of workload.

        Other nodes may have recorded failures for the same scope. Returns the record that is in effect after merging
        with theirs.
        """
        failures = self.own.failures.recorded(scope, failure_class, float(int(unix)), uid)
        self._set_local_failure_records(failures, failures.get(scope))
        return self.failures.get(scope)

    def lift(self, scope: FailureScope, uid: int | None = None) -> None:
        """Clears the recorded failures of one kind of workload on one node (`scope`), whichever node recorded them."""
        record = self.failures.get(scope)
        if record is not None:
            lifted = record.lifted(uid)
            self._set_local_failure_records(self.own.failures.succeeded(scope).merged([lifted]), lifted)

    @property
    def failures(self) -> Failures:
        """The workload failures that the nodes of the cluster have recorded, merged into one collection."""
        return self._get_merged_history(None).failures

    def announce(self) -> None:
        """Gossips this node's history of workload runs and failures, if it has changed.

        Nothing is sent until the node has recorded its first run or failure.
        """
        own = self.own
        payload = HistoryPayload(own).encode()
        if payload != self._published and (self._published is not None or own.observations or own.failures):
            self._published = payload
            self._publish(payload)

    async def close(self) -> None:
        """Saves the history to disk if it has changes that the background task has not saved yet."""
        if self._state is not None and self._has_unpublished_changes.is_set():
            await write_in_thread(self.save)

    def save(self) -> None:
        """Writes this node's history to disk. If the write fails, logs the error and keeps the history in memory."""
        if self._state is None:
            return
        with self._save_lock:
            value = [*history_to_plain(self.own.shifted(round(self.clock.wall_step))), self.clock.wall_clock_mark()]
            self._state.queue_for_retry(_HISTORY_FILE, value)
            try:
                self._state.save(_HISTORY_FILE, value)
            except StateUnusable as error:
                log.warning("history.not_stored", error=error.message)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Gossips and saves new runs and failures, at most once every `PUBLISH_SECONDS`, until cancelled."""
        while True:
            await self._has_unpublished_changes.wait()
            self._has_unpublished_changes = trio.Event()
            with self._lock:
                self._own = self._flush_buffered_runs_into_history().pruned(self.clock.unix())
            self.announce()
            if self._state is not None:
                await write_in_thread(self.save)
            await trio.sleep(PUBLISH_SECONDS)

    def _flush_buffered_runs_into_history(self) -> History:
        """Adds the buffered runs to this node's history, and returns that history. The caller must hold `_lock`."""
        if self._pending:
            runs, self._pending = self._pending, []
            self._own = attrs.evolve(self._own, observations=self._own.observations.merged(runs))
            if self._merged is not None:
                state = self._merged.state
                state = attrs.evolve(state, observations=state.observations.merged(runs))
                self._merged = attrs.evolve(self._merged, state=state)
        return self._own

    def _set_local_failure_records(self, failures: Failures, added_record: FailureRecord | None) -> None:
        """Replaces this node's list of failed workloads with `failures`, and keeps the cluster-wide cache consistent.

        If the change adds a failure, pass it as `added_record`, and it is added to the cache too. If the change removes
        failures, pass None, which invalidates the cache.
        """
        with self._lock:
            self._own = attrs.evolve(self._flush_buffered_runs_into_history(), failures=failures)
            cached = self._merged
            if cached is not None and added_record is not None:
                state = attrs.evolve(cached.state, failures=cached.state.failures.merged((added_record,)))
                self._merged = attrs.evolve(cached, state=state)
            else:
                self._merged = None
        self._has_unpublished_changes.set()

    def _get_merged_history(self, now: float | None) -> ClusterState:
        """Returns the workload runs and failures of all nodes, merged into one history.

        Merging is slow, so the result is cached until another node's history changes. A caller that passes `now` also
        accepts an outdated result, if it is less than `JOIN_SECONDS` old.
        """
        other_histories = self._others()
        with self._lock:
            own_history = self._flush_buffered_runs_into_history()
            cached = self._merged
        if cached is not None:
            is_up_to_date = cached.others is other_histories
            if is_up_to_date or (now is not None and now - cached.at < JOIN_SECONDS):
                return cached.state

        # Merge the histories without holding the lock, because merging is slow.
        state = _merge_histories([*other_histories.values(), own_history])
        # If the caller gave no time, use a timestamp so old that the cached result never counts as recent.
        merged_at = float("-inf") if now is None else now
        merged = _MergedHistory(other_histories, state, merged_at)
        with self._lock:
            # If this node recorded a run or failure during the merge, the result is already outdated. Do not cache it
            # then.
            if self._flush_buffered_runs_into_history() is own_history:
                self._merged = merged
        return state

    def _clear_failures_after_success(self, scope: FailureScope, unix: float) -> None:
        own = self._own.failures.get(scope)
        others = [history.failures.get(scope) for history in self._others().values() if history.failures]
        if any(record is not None and record.is_active(unix) for record in others):
            self.lift(scope)
        elif own is not None:
            self._set_local_failure_records(self._own.failures.succeeded(scope), None)


def _merge_histories(histories: Iterable[History]) -> ClusterState:
    everything = joined(history for history in histories if history.observations or history.failures)
    if not everything.observations and not everything.failures:
        return NO_STATE
    return ClusterState(observations=everything.observations, failures=everything.failures)


def _load_run_history_from_disk(state: StateDirectory | None, clock: Clock) -> History:
    """Loads this node's history from disk. Corrects impossible timestamps, which a wrong wall clock can cause."""

    def decode(value: Any) -> History:
        now, history = clock.unix(), history_from_plain(value)
        return history.shifted(round(clock.wall_step_since(value[-1]))).bounded(now).pruned(now)

    return load_and_decode_state(state, _HISTORY_FILE, decode) or History()
