"""Decides when surplus and failed workers are stopped, and issues the actions that stop them.

Loading a model takes minutes, so keeping a worker that may still serve matters more than having the exact count. Apart
from updates and moves that need a worker's capacity, a worker is stopped for one of these reasons:

    the worker is  which means                                       it is stopped
    surplus        the count is met without it                       when it has been surplus for 2 s
    timed out      it has not become ready within `--start-time`     at once
    overdue        it has failed its health check for too long       at once, if another worker serves

A worker with a draining node or a faulty GPU, or one that has recently stopped responding, first gets a replacement. It
becomes surplus once the replacement serves, and is then stopped.

If no worker serves, the failures probably have a common cause, and stopping all workers would gain nothing. Only one
overdue worker is stopped then. The next follows after `--start-time`, and only while no replacement is starting.

A stop is a request to the worker's node, and can get lost:

    running --`stop_worker`--> stopping --it leaves the view--> gone

If the worker is still listed 10 s later, the request is repeated. But if the worker still serves then, and too few
others do, the stop is revoked, and the worker counts as running again.

Example: the count is 1, and a second worker is ready at 0 s. The younger worker is surplus, and is stopped at 2 s. Its
node does not get the request, and the older worker dies at 5 s. At 12 s the stop is revoked, so the younger worker
counts again.
"""

from __future__ import annotations

import math

from ...protocol.worker_labels import ADVICE, OVERDUE, SYMPTOM, get_text_label
from .events import ActionOutbox, SupervisorEvent, describe_worker
from .roles import SupervisorRole
from .values import GOSSIP_SETTLE_SECONDS, StopCause, StopWorker
from .worker_sets import ObservedWorker, WorkerSets, choose_workers_to_stop
from .worker_tracker import WorkerTracker

# Seconds after which a stop request counts as lost if the worker is still listed. The request is then sent again.
_STOP_RETRY_SECONDS = 10.0
# The stop causes that count as a failure of the worker's node, unless the worker had already become stable.
_FAILURE_CAUSES = StopCause.START_TIMEOUT, StopCause.HEALTH_TIMEOUT, StopCause.UNHEALTHY


class WorkerStopper:
    """Decides when surplus and failed workers are due to be stopped, and emits the actions that stop them."""

    def __init__(
        self, role: SupervisorRole, outbox: ActionOutbox, tracker: WorkerTracker, start_timeout_s: float
    ) -> None:
        self._role = role
        self._outbox = outbox
        self._tracker = tracker
        self._start_timeout_s = start_timeout_s
        self._next_overdue_stop_at = -math.inf
        """When the next unhealthy worker may be stopped. This limit applies only while no worker is serving."""

    def keep_needed_workers_whose_stop_was_lost(self, now: float) -> None:
        """Keeps a worker after all if its stop request was lost, it still serves, and too few other workers serve."""
        for observed in self._tracker.observed_workers.values():
            still_serves = observed.is_serving and observed.worker.state != "suspect"
            if not (_has_stop_request_timed_out(observed, now) and still_serves):
                continue
            if len(self._tracker.worker_sets(now).serving) < self._role.count:
                observed.stop_sent_at = None

    def reset_surplus_timers(self) -> None:
        """Restarts the delay after which surplus workers are stopped, because the view was unreliable for a while."""
        for observed in self._tracker.observed_workers.values():
            observed.surplus_since = None

    def debounce_surplus(self, surplus: dict[ObservedWorker, StopCause], now: float) -> dict[ObservedWorker, StopCause]:
        """Returns those of the `surplus` workers that have been surplus for 2 s without interruption."""
        due: dict[ObservedWorker, StopCause] = {}
        for observed in self._tracker.observed_workers.values():
            if observed not in surplus:
                observed.surplus_since = None
            elif observed.surplus_since is None:
                observed.surplus_since = now
            elif now >= observed.surplus_since + GOSSIP_SETTLE_SECONDS:
                due[observed] = surplus[observed]
        return due

    def failed_workers_to_stop(
        self, sets: WorkerSets, now: float, *, has_starts: bool
    ) -> dict[ObservedWorker, StopCause]:
        """Returns the workers that must be stopped even if the service then has too few, each with the cause.

        Those are the workers whose stop request was lost, that never became ready, or that were unhealthy for too long.
        While no worker serves, the unhealthy ones are stopped only one at a time.
        """
        unhealthy = [observed for observed in sets.retiring if observed.health_problem == OVERDUE]
        if sets.serving:
            self._next_overdue_stop_at = -math.inf
            unhealthy_to_stop = unhealthy
        elif sets.loading or has_starts or now < self._next_overdue_stop_at:
            # No worker serves, and one is already being replaced. See how that turns out before stopping another.
            unhealthy_to_stop = []
        else:
            # No worker serves, so the failures probably have a common cause. Replace only one worker, as a test.
            unhealthy_to_stop = choose_workers_to_stop(unhealthy, self._role, 1)

        with_lost_stop = [observed for observed in sets.stopping if _has_stop_request_timed_out(observed, now)]
        return {
            **dict.fromkeys(with_lost_stop, StopCause.STOP_REPEATED),
            **dict.fromkeys(sets.timed_out, StopCause.START_TIMEOUT),
            **dict.fromkeys(unhealthy_to_stop, StopCause.HEALTH_TIMEOUT),
        }

    def stop_worker(self, observed: ObservedWorker, cause: StopCause, now: float) -> None:
        """Stops a worker, and logs why. If it has failed without ever being stable, that counts against its node."""
        has_failed = cause in _FAILURE_CAUSES
        if has_failed and not observed.is_stable:
            self._tracker.record_failure_before_stable(observed.worker.node_id, observed.revision, now)
        if cause is StopCause.HEALTH_TIMEOUT:
            self._next_overdue_stop_at = now + self._start_timeout_s
        observed.stop_sent_at = now

        text = f"{describe_worker(observed.worker)}: {_stop_reason_text(observed, cause)}"
        if has_failed or cause is StopCause.FAULTY_GPU:
            # Besides logging the stop, publish it to the cluster as the service's last failure.
            self._outbox.add(SupervisorEvent(f"stops {text}", failure=text, failed_start=observed.start_number))
        else:
            self._outbox.log(f"stops {text}")
        self._outbox.add(StopWorker(observed.worker, cause))


def _has_stop_request_timed_out(observed: ObservedWorker, now: float) -> bool:
    return observed.stop_sent_at is not None and now >= observed.stop_sent_at + _STOP_RETRY_SECONDS


def _stop_reason_text(observed: ObservedWorker, cause: StopCause) -> str:
    if cause is StopCause.OUTDATED and observed.worker.state == "starting":
        return "it is outdated and not ready"
    diagnosis = get_text_label(observed.worker.labels, ADVICE) or get_text_label(observed.worker.labels, SYMPTOM)
    if cause is StopCause.START_TIMEOUT and diagnosis:
        return f"{cause.value}; it {diagnosis}"
    return cause.value
