"""`WorkerStopper`: chooses the workers that must stop, and stops them. No I/O, and no clock.

Loading a model takes minutes, so a worker that may still serve is worth more than a tidy count. Unless an update or a
move needs its place, a worker is stopped for one of these reasons:

    the worker    which means                                       is stopped
    is needless   the count is met without it                       when that has been so for 2 s
    is late       it has not become ready within `--start-time`     at once
    is overdue    it has failed its health check for too long       at once, if another worker serves

A worker with a draining node, a faulty GPU or a recent silence is only replaced. It is needless once its replacement
serves, and is then stopped with that cause.

If no worker serves, the cause is probably shared, and stopping all would gain nothing. Then one overdue worker is
stopped. The next follows after `--start-time`, and only while no replacement is starting.

A stop is a request to the worker's node, and can get lost:

    running --`stop_worker`--> stopping --it leaves the view--> gone

If the worker is still listed 10 s later, it is stopped again. But if it still serves then, and too few others do, the
stop is taken back, and the worker is running again.

Example: the count is 1, and a second worker is ready at 0 s. The younger one is needless, and is stopped at 2 s. Its
node does not get the request, and the older worker dies at 5 s. At 12 s the stop is taken back, so the younger worker
counts again.
"""

from __future__ import annotations

import math

from ...protocol.worker_labels import ADVICE, OVERDUE, SYMPTOM, text_label
from .events import ActionOutbox, SupervisorEvent, describe_worker
from .roles import SupervisorRole
from .values import GOSSIP_SETTLE_SECONDS, StopCause, StopWorker
from .worker_sets import ObservedWorker, WorkerSets, choose_workers_to_stop
from .worker_tracker import WorkerTracker

# Seconds after which a worker that is still listed is stopped again.
_STOP_RETRY_SECONDS = 10.0
# A stop for one of these causes counts against the node, unless the worker had proven itself.
_FAILURE_CAUSES = StopCause.START_TIMEOUT, StopCause.HEALTH_TIMEOUT, StopCause.UNHEALTHY


class WorkerStopper:
    """The stops of one supervisor. The timers of each worker are fields of its `ObservedWorker`."""

    def __init__(
        self, role: SupervisorRole, outbox: ActionOutbox, tracker: WorkerTracker, start_timeout_s: float
    ) -> None:
        self._role = role
        self._outbox = outbox
        self._tracker = tracker
        self._start_timeout_s = start_timeout_s
        self._next_overdue_stop_at = -math.inf
        """While no worker serves, the earliest time at which another overdue worker may be stopped."""

    def revoke_lost_stops(self, now: float) -> None:
        """Lets a worker count again if its stop has not reached it, and too few others serve by now."""
        for observed in self._tracker.observed_workers.values():
            if not _is_stop_lost(observed, now) or not observed.is_serving or observed.worker.state == "suspect":
                continue
            if len(self._tracker.worker_sets(now).serving) < self._role.count:
                observed.stop_sent_at = None

    def reset_surplus_timers(self) -> None:
        """Forgets since when each worker has been needless, because the view was in doubt meanwhile."""
        for observed in self._tracker.observed_workers.values():
            observed.surplus_since = None

    def debounce_surplus(self, surplus: dict[ObservedWorker, StopCause], now: float) -> dict[ObservedWorker, StopCause]:
        """Takes the workers that are needless now. Returns those that have been needless in each view for 2 s."""
        steady: dict[ObservedWorker, StopCause] = {}
        for observed in self._tracker.observed_workers.values():
            if observed not in surplus:
                observed.surplus_since = None
            elif observed.surplus_since is None:
                observed.surplus_since = now
            elif now >= observed.surplus_since + GOSSIP_SETTLE_SECONDS:
                steady[observed] = surplus[observed]
        return steady

    def failed_workers_to_stop(
        self, sets: WorkerSets, now: float, *, has_starts: bool
    ) -> dict[ObservedWorker, StopCause]:
        """Returns the workers to stop whatever the count."""
        overdue = [observed for observed in sets.retiring if observed.health_problem == OVERDUE]
        if sets.serving:
            self._next_overdue_stop_at = -math.inf
        elif sets.loading or has_starts or now < self._next_overdue_stop_at:
            overdue = []  # first see what becomes of one replacement
        else:
            overdue = choose_workers_to_stop(overdue, self._role, 1)
        return {
            **{observed: StopCause.STOP_REPEATED for observed in sets.stopping if _is_stop_lost(observed, now)},
            **dict.fromkeys(sets.timed_out, StopCause.START_TIMEOUT),
            **dict.fromkeys(overdue, StopCause.HEALTH_TIMEOUT),
        }

    def stop_worker(self, observed: ObservedWorker, cause: StopCause, now: float) -> None:
        if cause in _FAILURE_CAUSES and not observed.is_stable:
            self._tracker.record_failure(observed.worker.node_id, observed.revision, now)
        if cause is StopCause.HEALTH_TIMEOUT:
            self._next_overdue_stop_at = now + self._start_timeout_s
        observed.stop_sent_at = now

        text = f"{describe_worker(observed.worker)}: {_stop_reason_text(observed, cause)}"
        if (
            cause in _FAILURE_CAUSES or cause is StopCause.FAULTY_GPU
        ):  # the cluster sees this as the service's last failure
            self._outbox.add(SupervisorEvent(f"stops {text}", failure=text, failed_start=observed.start_number))
        else:
            self._outbox.log(f"stops {text}")
        self._outbox.add(StopWorker(observed.worker, cause))


def _is_stop_lost(observed: ObservedWorker, now: float) -> bool:
    return observed.stop_sent_at is not None and now >= observed.stop_sent_at + _STOP_RETRY_SECONDS


def _stop_reason_text(observed: ObservedWorker, cause: StopCause) -> str:
    """Returns the cause of a stop in the words of the log."""
    if cause is StopCause.OUTDATED and observed.worker.state == "starting":
        return "it is outdated and not ready"
    finding = text_label(observed.worker.labels, ADVICE) or text_label(observed.worker.labels, SYMPTOM)
    if cause is StopCause.START_TIMEOUT and finding:
        return f"{cause.value}; it {finding}"
    return cause.value
