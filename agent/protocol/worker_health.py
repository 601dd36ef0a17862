"""Decides from a worker's health checks whether it is ready, and whether it has been unhealthy for too long.

The module does no I/O and reads no clock. A job's keeper process uses it for a server, and the agent uses it for a
worker that has a health function.

A slow worker is not treated as dead. An overloaded server responds late, and stopping it would move its load to the
other workers. So a single check never fails by timeout: any success counts, however late. A worker that does not
respond (is *silent*) also gets more time than a worker that returns errors. A worker past its time limit is *overdue*.
A worker that has never been ready has no time limit, because loading a model may take arbitrarily long.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import TYPE_CHECKING

from .worker_labels import FAILING, HEALTH, OVERDUE, REVISION, SERVED, SILENT

if TYPE_CHECKING:
    from ..client.values import Worker

# The interval in seconds between health checks of a worker that is ready.
CHECK_SECONDS = 2.0
# A worker stops counting as ready after this many seconds without a response to its health check.
UNREADY_SECONDS = 10.0
# By default, a worker that was once ready is due to be stopped after this many seconds without a response to its health
# check.
SILENT_SECONDS = 120.0
# By default, a worker that was once ready is due to be stopped after its health checks have been refused or failed for
# this many seconds.
FAILING_SECONDS = 30.0
# A worker stops counting as ready after this many consecutive failed health checks. One failure is tolerated, because
# taking a worker out of service reroutes all requests that are pinned to it (sticky routing).
_FAILURES_UNTIL_UNREADY = 2


class WorkerHealth:
    """Tracks one worker's health checks, to decide whether it is ready or has been unhealthy for too long.

    `limit_s` is the number of seconds for which the worker may be unresponsive or failing. Without it, each of these
    two cases has its own default. The attribute `has_served` becomes True at the first successful check.
    """

    def __init__(self, limit_s: float | None = None) -> None:
        self.has_served: bool = False
        self._silent_limit_s = limit_s or SILENT_SECONDS
        self._failing_limit_s = limit_s or FAILING_SECONDS
        # When the oldest unanswered health check started, or infinity if no check awaits a response.
        self._oldest_open_check_at = math.inf

        # When the health checks began to fail, or infinity if they are not failing.
        self._failing_since = math.inf
        self._consecutive_failures = 0
        self._failed_for_s = 0.0
        self._error = ""

    def record_check_started(self, now: float) -> None:
        """Records that a health check has started.

        Unresponsiveness is measured from the oldest check without a response.
        """
        self._oldest_open_check_at = min(self._oldest_open_check_at, now)

    def record_check_result(self, now: float, error: str = "") -> None:
        """Records the result of a health check. `error` says why the check failed, and is "" if it passed."""
        # A worker that kept this check waiting too long already counts as not ready. Count the wait as a failure of its
        # own. Otherwise a late error would be tolerated as a first failure, and the worker would be ready again.
        if self._is_unresponsive(now):
            self._consecutive_failures += 1
        self._oldest_open_check_at = math.inf
        self._error = error
        if error:
            self._failing_since = min(self._failing_since, now)
            self._consecutive_failures += 1
            self._failed_for_s = now - self._failing_since
        else:
            self.has_served = True
            self._consecutive_failures = 0
            self._failed_for_s = 0.0
            self._failing_since = math.inf

    def record_check_skipped(self) -> None:
        """Records that a health check could not be made, for a reason that is not the worker's fault.

        This resets the timers that measure how long the worker has been unresponsive or failing.
        """
        self._oldest_open_check_at = self._failing_since = math.inf

    def is_ready(self, now: float) -> bool:
        return (
            self.has_served and self._consecutive_failures < _FAILURES_UNTIL_UNREADY and not self._is_unresponsive(now)
        )

    def describe_current_failure(self, now: float) -> str:
        """Returns a message that says why the worker's health check is currently failing, or "" if it is not."""
        return "it does not answer its check" if self._is_unresponsive(now) else self._error

    def describe_exceeded_limit(self, now: float) -> str:
        """Returns a message if the worker has been failing or unresponsive for longer than allowed; otherwise ""."""
        if self.has_served and self._failed_for_s >= self._failing_limit_s:
            return f"the worker failed its check for {self._failing_limit_s:g} s: {self._error}"
        if self.has_served and now >= self._oldest_open_check_at + self._silent_limit_s:
            return f"the worker did not answer its check for {self._silent_limit_s:g} s"
        return ""

    def build_health_labels(self, now: float) -> dict[str, str | bool]:
        """Returns the labels that describe the worker's health to the cluster.

        The cluster lists any worker that is not ready as `starting`. These labels distinguish a worker that has become
        unhealthy from a worker that really is starting.
        """
        if not self.has_served:
            return {}
        if self.is_ready(now):
            return {SERVED: True}
        if self.describe_exceeded_limit(now):
            return {SERVED: True, HEALTH: OVERDUE}
        return {SERVED: True, HEALTH: SILENT if self._is_unresponsive(now) else FAILING}

    def _is_unresponsive(self, now: float) -> bool:
        return now >= self._oldest_open_check_at + min(UNREADY_SECONDS, self._silent_limit_s)


def must_leave_stop_to_supervisor(
    unhealthy_worker: Worker, workers: Iterable[Worker], supervisors: Iterable[Worker]
) -> bool:
    """Returns True if an unhealthy worker should be stopped only by the process that supervises its service.

    If no other worker of the service is serving either, the workers probably fail for a common reason. They should then
    be stopped one at a time, which only a supervisor of shoal 0.5 or later can do. Without such a supervisor, the
    result is False.

    `workers` and `supervisors` must be those with the unhealthy worker's service name.
    """
    others = [
        worker
        for worker in workers
        if worker.user == unhealthy_worker.user and worker.instance != unhealthy_worker.instance
    ]
    if any(worker.state in ("ready", "draining") for worker in others):
        return False
    return any(supervisor.user == unhealthy_worker.user and REVISION in supervisor.labels for supervisor in supervisors)
