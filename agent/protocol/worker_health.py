"""`WorkerHealth`: decides from a worker's checks if it is ready, and if it is past its limit. No I/O, and no clock.

Slow is not dead. An overloaded server answers late, and ending it would move its load to the others. So a check has no
timeout that makes it a failure: any success counts, however late, and silence has a longer limit than errors have.
A worker that has never served has no limit, because loading a model may take any time.

A keeper uses it for a server, and the agent for a worker with a health function.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import TYPE_CHECKING

from .worker_labels import FAILING, HEALTH, OVERDUE, REVISION, SERVED, SILENT

if TYPE_CHECKING:
    from ..client.values import Worker

# Seconds between two checks of a worker that is ready.
CHECK_SECONDS = 2.0
# Seconds without an answer after which a worker is no longer ready.
UNREADY_SECONDS = 10.0
# The default limits in seconds of silence, and of refusals and errors.
SILENT_SECONDS, FAILING_SECONDS = 120.0, 30.0
# Failed checks in a row after which a worker is no longer ready. One error must not move all its keys.
_FAILURES = 2


class WorkerHealth:
    """The checks of one worker. `limit_s` replaces both default limits. `has_served`: it was ready once."""

    def __init__(self, limit_s: float | None = None) -> None:
        self.has_served: bool = False
        self._silent_s, self._failing_s = limit_s or SILENT_SECONDS, limit_s or FAILING_SECONDS
        self._asked_at = self._failing_since = math.inf
        self._failures, self._failed_for, self._error = 0, 0.0, ""

    def asked(self, now: float) -> None:
        """Notes that a check has begun. Silence counts from the first one since the last answer."""
        self._asked_at = min(self._asked_at, now)

    def answered(self, now: float, error: str = "") -> None:
        """Notes the result of a check: why it failed, or ""."""
        if self._is_silent(now):  # the silence counts as a failure, so that a late error cannot make the worker ready
            self._failures += 1
        self._asked_at, self._error = math.inf, error
        if error:
            self._failing_since = min(self._failing_since, now)
            self._failures, self._failed_for = self._failures + 1, now - self._failing_since
        else:
            self.has_served = True
            self._failures, self._failed_for, self._failing_since = 0, 0.0, math.inf

    def excused(self) -> None:
        """Notes that no check can be made, through no fault of the server. That time counts towards no limit."""
        self._asked_at = self._failing_since = math.inf

    def is_ready(self, now: float) -> bool:
        return self.has_served and self._failures < _FAILURES and not self._is_silent(now)

    def problem(self, now: float) -> str:
        """Returns what is wrong at present, or ""."""
        return "it does not answer its check" if self._is_silent(now) else self._error

    def overdue(self, now: float) -> str:
        """Returns why the worker is past its limit, or ""."""
        if self.has_served and self._failed_for >= self._failing_s:
            return f"the worker failed its check for {self._failing_s:g} s: {self._error}"
        if self.has_served and now >= self._asked_at + self._silent_s:
            return f"the worker did not answer its check for {self._silent_s:g} s"
        return ""

    def labels(self, now: float) -> dict[str, str | bool]:
        """Returns the labels of the publication as `starting`, which shows whenever the worker is not ready."""
        if not self.has_served:
            return {}
        if self.is_ready(now):
            return {SERVED: True}
        if self.overdue(now):
            return {SERVED: True, HEALTH: OVERDUE}
        return {SERVED: True, HEALTH: SILENT if self._is_silent(now) else FAILING}

    def _is_silent(self, now: float) -> bool:
        return now >= self._asked_at + min(UNREADY_SECONDS, self._silent_s)


def is_left_to_supervisor(own: Worker, workers: Iterable[Worker], supervisors: Iterable[Worker]) -> bool:
    """Returns True if only a supervisor may stop an overdue worker. The other arguments are those of its name.

    If no worker serves, the cause is probably shared, and only a supervisor can end them one at a time.
    """
    others = [each for each in workers if each.user == own.user and each.instance != own.instance]
    if any(each.state in ("ready", "draining") for each in others):
        return False
    return any(each.user == own.user and REVISION in each.labels for each in supervisors)
