"""Keeps track of the job queues and proxies that users run on this node, which hold no claims.

Each reports every few seconds, a queue only while tasks wait in it. A proxy that falls silent is forgotten. A silent
queue is listed as stopped, even after a reboot, because only its user can read its store and would notice otherwise.

The results of a job with `--fetch` are reported in the same way, from the end of its command until they have left the
node. If they make no progress, they are listed as stopped.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import trio

from ..errors import Refused
from .clock import Clock
from .state.directory import StateDirectory, load_and_decode_state
from .state.threads import write_in_thread

QUEUE, PROXY, RESULTS = "queue", "proxy", "results"
# A process that has not reported for this long has stopped. That is five reports in a row.
SILENT_SECONDS = 15.0
# A stopped queue is forgotten after this long, because its user may have left for good.
FORGET_SECONDS = 30 * 86400.0
MAX_PER_USER = 64
_FILE_NAME = "queues"
# The numbers of waiting tasks change all the time, so they are stored at most this often.
_SAVE_SECONDS = 60.0


class UserProcess(NamedTuple):
    """The latest report of a process. `key` is a queue's directory, the name of a job's folder, or a proxy's id."""

    kind: str
    uid: int
    key: str
    user: str
    services: str
    waiting: int
    reported_at: float


class UserProcesses:
    """The latest report of each queue, proxy and job's results. Those of queues are also stored on disk."""

    def __init__(self, state: StateDirectory | None, clock: Clock) -> None:
        self._state = state
        self._clock = clock
        self._started_at = clock.unix()
        self._saved_at = -math.inf
        self._saving = trio.Lock()
        stored = load_and_decode_state(state, _FILE_NAME, _decode_queues) or []
        self._reports = {(queue.uid, queue.key): queue for queue in stored}

    def current(self) -> list[UserProcess]:
        """Returns the proxies that run, the queues with waiting tasks, and the results that wait."""
        now = self._clock.unix()
        return [
            process
            for process in self._reports.values()
            if now < process.reported_at + (SILENT_SECONDS if process.kind == PROXY else FORGET_SECONDS)
        ]

    def has_stopped(self, process: UserProcess) -> bool:
        # A queue cannot report while the agent is down, so its silence counts only from the agent's start.
        return self._clock.unix() >= max(process.reported_at, self._started_at) + SILENT_SECONDS

    async def record(self, report: UserProcess, *, is_over: bool) -> None:
        """Records a report, or with `is_over` forgets its process. Raises Refused if the user has too many."""
        reports = {(process.uid, process.key): process for process in self.current()}
        was_known = reports.pop((report.uid, report.key), None) is not None
        if not is_over:
            self._make_room(reports, report)
            reports[report.uid, report.key] = report
        self._reports = reports

        is_save_due = not was_known or report.reported_at >= self._saved_at + _SAVE_SECONDS
        if self._state is not None and report.kind == QUEUE and (was_known if is_over else is_save_due):
            self._saved_at = report.reported_at
            async with self._saving:
                queues = [process._asdict() for process in self.current() if process.kind == QUEUE]
                await write_in_thread(self._state.save_or_queue, _FILE_NAME, queues)

    def _make_room(self, reports: dict[tuple[int, str], UserProcess], report: UserProcess) -> None:
        """Makes sure that `reports` can take one more of this user, or raises Refused. Results are counted apart."""
        is_results = report.kind == RESULTS
        alike = [each for each in reports.values() if each.uid == report.uid and (each.kind == RESULTS) == is_results]
        if len(alike) < MAX_PER_USER:
            return
        # Stalled results are listed for weeks. They must not keep out those for which a drain has to wait.
        stalest = min(alike, key=lambda each: each.reported_at)
        if not (is_results and self.has_stopped(stalest)):
            what = "results" if is_results else "queues and proxies"
            raise Refused(f"this node already lists {MAX_PER_USER} {what} of yours")
        del reports[stalest.uid, stalest.key]


def _decode_queues(rows: Any) -> list[UserProcess]:
    types = {"uid": int, "key": str, "user": str, "waiting": int, "reported_at": float}
    fields: list[dict[str, Any]] = [{name: to_type(row[name]) for name, to_type in types.items()} for row in rows]
    return [UserProcess(kind=QUEUE, services="", **each) for each in fields]
