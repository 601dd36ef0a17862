"""`OnDemandController`: says when a service needs its worker, backs off after failed loads, and names the `Phase`.

The supervisor only starts the worker. Its node stops it when it is idle or evicted (`node/claims/eviction`), so that
needs no supervisor. Such a stop is no failure. No I/O, and no clock.

Demand
------

The active supervisor wants a worker while a proxy holds a request, while an update must try its command, and while a
worker that is in use must be replaced. A standby wants one only if the active supervisor ignores a held request.

The round
---------

A *round* is the loads between two backoffs. `load_attempts` chooses the nodes for each of them.

    _FirstTry --a load exits--> _Retrying --no try is left, or nobody waits any more--> _BackedOff
       ^  ^                         |                                                       |
       |  +---a worker is ready-----+                                                       |
       +------a worker has been ready for 10 s, or was ready until its node stopped it------+

Only a load that exits is retried at once, while the request stays held. Any other failure leads straight to
`_BackedOff`: a load that hangs, a crash soon after the load, a mistake in the command, or a start that fails before it
has a node. To repeat those on each node would take too long, or would not help. A start that is merely refused or
cancelled is no failed load. Neither does a failed move end a round, because the earlier worker still serves.

In `_BackedOff`, requests fail at once until the backoff is over. Each later round has a single try, and each failure
doubles the backoff, from 10 s to 10 minutes. This backoff is for all nodes together, and much longer than that of
ordinary workers, because each try may evict a model that works. Each failed round is also reported to the update, if
there is one, which is given up after two.

Two timers run beside the round. `_VanishedWorker` delays the next start until the cause of a loss is known.
`_StartProgress` tells a start that makes progress from one that is blocked.

Each round takes a node that has not been tried since the model last loaded. Once all have been, that list starts over.

Example: the model's file is missing on both `a` and `b`, until it is copied to `b`.

    time  event                                     round       phase    result
      0   a proxy holds a request                   _FirstTry   waking   a start for any node
      3   the load on a exits                       _Retrying   waking   a start for any node but a
      6   the load on b exits, and no try is left   _BackedOff  failed   requests fail for 10 s
     16   the backoff is over; a request is held    _BackedOff  waking   a start for any node
     19   the load on a exits                       _BackedOff  failed   requests fail for 20 s; b gets no try
     39   the backoff is over; a request is held    _BackedOff  waking   a start for any node but a
     42   the worker on b is ready                  _BackedOff  awake    a crash now would mean 40 s
     52   the worker has been ready for 10 s        _FirstTry   awake    the label `LOAD_FAILED` goes
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ....capabilities.support.phrases import format_duration
from ...protocol.on_demand import ALONE, LOAD_FAILED, DemandState, Phase, demand_state
from ...protocol.worker_labels import COUNT, IDLE, MISTAKE
from .load_attempts import LoadAttempt, LoadAttemptSelector
from .node_failures import NodeFailureTracker
from .roles import SupervisorRole
from .values import CapacitySearch, FreeNodes, Revision, ServiceView, StartFailure
from .worker_sets import ObservedWorker, WorkerSets

if TYPE_CHECKING:
    from ...client.values import Label, Worker

# Bounds in seconds of the backoff, which doubles with each failed round.
_INITIAL_BACKOFF_SECONDS = 10
_MAX_BACKOFF_SECONDS = 600
# Seconds for which no worker is started after an unproven one has vanished.
_JOB_RESULT_WAIT_SECONDS = 2.0
# Seconds for which a start may wait for something other than an eviction before it counts as blocked. A login and the
# moment between a grant and its worker look like that too.
_BLOCKED_AFTER_SECONDS = 10.0


class _FirstTry:
    """No load has failed since the last success."""


@dataclass(frozen=True)
class _Retrying:
    """A load of this revision has exited, and the first round goes on with further tries."""

    revision: Revision


@dataclass(frozen=True)
class _BackedOff:
    """A round has failed, and no worker has proven itself since. The latest backoff lasts `seconds`, `until` then."""

    seconds: int
    until: float


class _VanishedWorker:
    """The last worker, if it has left the view before its proof, and without a reason from its node.

    It has crashed or was cancelled, and only the result of its job tells which. A crashed job reports at once, but a
    cancelled one much later. So the next start waits a moment for that result, and without one nothing has failed.
    """

    def __init__(self) -> None:
        self.observed: ObservedWorker | None = None
        """The worker, for as long as a late result can still count as its failure."""
        self._delay_until = -math.inf

    def delays_start(self, now: float) -> bool:
        return now < self._delay_until

    def expect_job_result(self, observed: ObservedWorker, now: float) -> None:
        self.observed = observed
        self._delay_until = now + _JOB_RESULT_WAIT_SECONDS

    def forget_worker(self) -> None:
        self.observed = None

    def end_start_delay(self) -> None:
        self._delay_until = -math.inf


class _StartProgress:
    """The wait of the next start for a node. It is *blocked* after 10 s without progress, as behind a job."""

    def __init__(self) -> None:
        self._progress_at = -math.inf
        """When the wait began, or last made progress."""
        self.reason = ""
        """What the start waits for, in words; "" if that is not known."""

    def is_blocked(self, now: float) -> bool:
        return now >= self._progress_at + _BLOCKED_AFTER_SECONDS

    def record_progress(self, now: float) -> None:
        self._progress_at = now

    def restart(self, now: float, reason: str = "") -> None:
        self.record_progress(now)
        self.reason = reason

    def handle_search_result(self, free: FreeNodes, now: float) -> None:
        if free.pending_eviction:  # only other on-demand workers are in the way, and those will be evicted
            self.restart(now, f"in the wait queue: {free.pending_eviction}")
        elif free.blocking_jobs:
            self.reason = f"the nodes that fit are busy; it waits for {free.blocking_jobs}"
        elif not self.is_blocked(now):  # afterwards the text stays, because each change of it is gossiped
            self.reason = free.no_capacity_reason


class OnDemandController:
    """The demand for one service. `on_round_failed` is called with the revision whenever a backoff begins.

    Call `update_demand` with each view. While `wants_worker` holds, pass each search through `restrict_search`, and its
    answer to `accept_search_result`. The other methods that change something report what has become of a worker.
    """

    def __init__(
        self, idle_seconds: int, failures: NodeFailureTracker, on_round_failed: Callable[[Revision], None]
    ) -> None:
        self._idle_seconds = idle_seconds
        self._failures = failures
        self._on_round_failed = on_round_failed
        self.is_on_demand: bool = False
        """True if this supervisor or the active one has an idle time. It is False until the first view."""
        self.wants_worker: bool = False
        """True while there is demand, and neither a backoff nor a vanished worker delays the start."""
        self._round: _FirstTry | _Retrying | _BackedOff = _FirstTry()
        self._attempts = LoadAttemptSelector(failures)
        self._searched_attempt = LoadAttempt()
        """The try for which the latest search was made."""
        self._start_progress = _StartProgress()
        self._vanished = _VanishedWorker()
        self._has_stable_worker = False
        """True if a proven, up-to-date worker serves. Any other load is then a move to a faster node."""
        self._asleep_reason = ""
        """Why a node has stopped the last worker, in words; "" once there is a worker again."""

    def update_demand(
        self, view: ServiceView, role: SupervisorRole, sets: WorkerSets, now: float, *, is_updating: bool
    ) -> None:
        """Takes a view, and sets `is_on_demand` and `wants_worker`."""
        active = demand_state(view.supervisors)
        self.is_on_demand = self._idle_seconds > 0 or active is not None
        self._has_stable_worker = any(observed.is_stable and observed.is_serving for observed in sets.current)
        if sets.replicas:
            self._asleep_reason = ""

        if role.is_active:
            # An update loads its command once, to try it. A worker in use is replaced before its node drains.
            needs_successor = view.has_requests and bool(sets.retiring)
            has_demand = view.has_held_requests or is_updating or needs_successor
        else:
            is_ignored = active is not None and active.phase is Phase.ASLEEP
            has_demand = view.has_held_requests and is_ignored

        # The client has left in the middle of the round. The round counts as failed, or nobody would see the failure.
        if isinstance(self._round, _Retrying) and not has_demand and not sets.loading:
            self._begin_backoff(self._round.revision, now)

        was_wanted = self.wants_worker
        self.wants_worker = has_demand and not self.is_start_delayed(now)
        if self.wants_worker and not was_wanted and not sets.loading:  # the answers are from an earlier request
            self._attempts.clear_search_results()

        if view.lingering_claims:
            self._start_progress.restart(now, "its previous worker is still stopping")
        elif sets.replicas or not was_wanted:  # no start has been waiting
            self._start_progress.restart(now)

    def is_start_delayed(self, now: float) -> bool:
        """Returns True while no worker may start, whatever the demand."""
        return self._active_backoff(now) is not None or self._vanished.delays_start(now)

    def _active_backoff(self, now: float) -> _BackedOff | None:
        """Returns the backoff, unless it is over."""
        if isinstance(self._round, _BackedOff) and now < self._round.until:
            return self._round
        return None

    def restrict_search(self, search: CapacitySearch) -> CapacitySearch:
        """Returns the search for the next try."""
        self._searched_attempt = self._attempts.best_attempt or LoadAttempt()
        return self._searched_attempt.restrict_search(search)

    def accept_search_result(self, free: FreeNodes, now: float) -> bool:
        """Takes the answer to that search. Returns False if another try is better, or if no try is left."""
        self._start_progress.handle_search_result(free, now)
        self._attempts.handle_search_result(
            self._searched_attempt, free, is_blocked=self._start_progress.is_blocked(now)
        )
        best = self._attempts.best_attempt
        if best == self._searched_attempt:
            return True
        self._start_progress.restart(now)
        if best is None:
            if isinstance(self._round, _Retrying):
                self._begin_backoff(self._round.revision, now)
            else:  # a later round has found no untried node, and has yet to make its try
                self._attempts.reset_tried_nodes()
        return False

    def handle_vanished_worker(self, observed: ObservedWorker, now: float) -> None:
        """Notes a worker that has vanished before its proof. It has failed only if `handle_job_failure` says so."""
        self._vanished.expect_job_result(observed, now)

    def handle_job_failure(
        self, start_number: int, failure: StartFailure, listed: Iterable[ObservedWorker], now: float
    ) -> bool:
        """Takes the failure of a start whose worker is `listed` or has vanished. Returns True if that was a load."""
        for observed in (*listed, self._vanished.observed):
            if observed is not None and _is_failed_load(observed, start_number, failure):
                observed.stop_sent_at = now  # it counts as stopped, so that its exit is no second failure
                if observed.has_served or MISTAKE in observed.worker.labels:
                    self.record_failed_load(observed.worker.node_id, observed.revision, now)
                else:
                    self.record_failed_load(observed.worker.node_id, observed.revision, now, exit_result=failure)
                return True
        return False

    def record_failed_load(
        self, node_id: str | None, revision: Revision, now: float, exit_result: StartFailure | None = None
    ) -> None:
        """Notes a failed load.

        `exit_result`: the result of its job, if the load has exited, and so may work elsewhere. Its `neighbours` are
        the other on-demand workers on that node.
        """
        self._failures.record_failed_load(node_id, now)
        if self._has_stable_worker:  # only a move has failed, and no request with it
            return
        if node_id is not None:
            self._attempts.record_failed_load(node_id, exit_result.neighbours if exit_result else frozenset())

        may_work_elsewhere = node_id is not None and exit_result is not None
        if may_work_elsewhere and not isinstance(self._round, _BackedOff):
            self._round = _Retrying(revision)
            self._vanished.forget_worker()
            self._vanished.end_start_delay()  # the cause is known, so the next try starts at once
            self._start_progress.record_progress(now)
        else:
            self._begin_backoff(revision, now)

    def _begin_backoff(self, revision: Revision, now: float) -> None:
        """Ends the round as failed."""
        seconds = _INITIAL_BACKOFF_SECONDS
        if isinstance(self._round, _BackedOff):
            seconds = min(2 * self._round.seconds, _MAX_BACKOFF_SECONDS)
        self._round = _BackedOff(seconds, until=now + seconds)
        self.wants_worker = False
        self._vanished.forget_worker()
        self._attempts.end_round()
        self._on_round_failed(revision)

    def record_successful_load(self, worker: Worker) -> None:
        """Notes a worker that has become ready. It may still crash, so a backoff is reset only by `reset_backoff`."""
        # The label says that the worker has its GPU to itself.
        self._attempts.record_successful_load(worker.node_id, worker.instance, has_exclusive_gpu=ALONE in worker.labels)
        self._vanished.forget_worker()
        if isinstance(self._round, _Retrying):
            self._round = _FirstTry()

    def reset_backoff(self) -> None:
        """Notes a worker that has proven itself, or that was ready until its node stopped it."""
        if isinstance(self._round, _BackedOff):
            self._round = _FirstTry()

    def record_stop_by_node(self, observed: ObservedWorker, reason: str) -> None:
        """Notes a worker that its node has stopped, as for an eviction. That is no failure."""
        self._asleep_reason = f"its worker on {observed.worker.node} {reason}"

    def phase_labels(self, sets: WorkerSets, now: float) -> dict[str, Label]:
        """Returns the labels from which proxies and `shoal workers` read the phase."""
        if not self._idle_seconds:
            return {}
        # A standby of an earlier release goes by the count. So the count is 1 only while there is a worker.
        labels: dict[str, Label] = {
            IDLE: self._idle_seconds,
            COUNT: int(any(sets)),
            **self._demand_state(sets, now).labels,
        }
        if isinstance(self._round, _BackedOff):
            labels[LOAD_FAILED] = True
        return labels

    def _demand_state(self, sets: WorkerSets, now: float) -> DemandState:
        if sets.serving:
            return DemandState(Phase.AWAKE)
        if backoff := self._active_backoff(now):
            return DemandState(
                Phase.FAILED, f"its load has failed, so it backs off for {format_duration(backoff.seconds)}"
            )
        if self._vanished.delays_start(now):  # proxies keep holding their requests until the cause is known
            return DemandState(Phase.WAKING)
        if sets.loading:
            return DemandState(Phase.WAKING, f"it is loading on {sets.loading[0].worker.node}")
        if sets.replicas:  # the worker has loaded, but fails its health check now
            return DemandState(Phase.AWAKE)
        if not self.wants_worker:
            return DemandState(Phase.ASLEEP, self._asleep_reason)
        if self._start_progress.is_blocked(now):
            return DemandState(Phase.BLOCKED, self._start_progress.reason or "its job has not started; see shoal jobs")
        return DemandState(Phase.WAKING, self._start_progress.reason)


def _is_failed_load(observed: ObservedWorker, start_number: int, failure: StartFailure) -> bool:
    """Returns True if the failure of a start is that of this worker, and has not been counted yet."""
    if observed.is_stable or observed.stop_sent_at is not None:
        return False
    # The node is compared too, because the worker's start may have been guessed.
    return observed.start_number == start_number and failure.node_id in (None, observed.worker.node_id)
