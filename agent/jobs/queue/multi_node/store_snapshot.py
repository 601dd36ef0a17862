"""`StoredJobs`: the jobs of another node's queue, read from a shared home without that queue.

This is the only way to list a dead node's jobs. It also saves an ssh login at a node whose jobs have all ended.
"""

from __future__ import annotations

import contextlib
import os
import time
from typing import TYPE_CHECKING, Any, cast

from ....errors import ShoalError
from ...detached.old_logs import remove_old_logs, runner_folders
from ...detached.runner_messages import RemoveOldLogs
from ...model.plain import JobMessage
from ..client_messages import AwaitJob, ListJobs, ListTasks
from ..database import read_database
from ..reports import JobReports
from ..request_handler import listing
from ..store import JobStore
from .home_stores import home_stores

if TYPE_CHECKING:
    from ..dispatch import Dispatcher


class _NoDispatcher:
    """A stand-in for the dispatcher of an unreachable queue. It gives `problem` as the reason of every open task."""

    disk_problem = ""

    def __init__(self, store: JobStore, problem: str) -> None:
        self._problem = problem
        self.attempts = {attempt.claim_id: attempt for attempt in store.attempts()}

    def silence(self, _attempt: object) -> str:
        return self._problem

    def next_start(self, _job: int) -> None:
        return None

    def why_waiting(self, _job: object) -> str:
        return self._problem


class StoredJobs:
    """The store of a directory as it is now. Raises ShoalError if it cannot be read."""

    def __init__(self, directory: str) -> None:
        self.store: JobStore = JobStore(directory, read_database(directory))

    def answer(self, request: JobMessage, problem: str) -> dict[str, Any] | None:
        """Returns None if only the queue can answer. `problem` becomes the reason of each unfinished task."""
        if not isinstance(request, ListJobs | ListTasks | AwaitJob):
            return None
        reports = JobReports(self.store, cast("Dispatcher", _NoDispatcher(self.store, problem)), time.time())
        return listing(request, self.store, reports, waited=0.0)


def clean_home(directory: str, queue_id: str, order: RemoveOldLogs) -> None:
    """Removes the old logs of the queue in `directory`, and of the home's other queues, which may never run again."""
    folders = runner_folders()
    remove_old_logs(folders.pop(queue_id, []), order)
    for other in home_stores(os.path.dirname(directory)):
        if other.directory != directory:
            with contextlib.suppress(ShoalError), contextlib.closing(StoredJobs(other.directory).store) as store:
                remove_old_logs(folders.get(store.queue_id, []), store.old_logs(time.time()))
