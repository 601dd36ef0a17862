"""`StoreSnapshot`: reads the jobs of another node's queue from the shared home, without that queue's process.

This is the only way to list a dead node's jobs. It also saves an ssh login at a node whose jobs have all ended.
"""

from __future__ import annotations

import contextlib
import os
import time
from typing import TYPE_CHECKING, Any, cast

from ....errors import ShoalError
from ...detached.old_logs import remove_old_logs, runner_folders_by_queue_id
from ...detached.runner_messages import RemoveOldLogs
from ...model.plain import JobMessage
from ..client_messages import AwaitJob, ListJobs, ListTasks
from ..database import open_database_read_only
from ..reports import JobReports
from ..request_handler import answer_read_only_request, with_job_id_for_number
from ..store import JobStore
from .home_stores import find_job_stores_in_home

if TYPE_CHECKING:
    from ..dispatch import Dispatcher


class _OfflineDispatcher:
    """Stands in for the dispatcher of an unreachable queue, and reports `problem` for every unfinished task."""

    disk_problem = ""

    def __init__(self, store: JobStore, problem: str) -> None:
        self._problem = problem
        self.attempts = {attempt.claim_id: attempt for attempt in store.load_attempts()}

    def unknown_state_reason(self, _attempt: object) -> str:
        return self._problem

    def unknown_since_and_lost_at(self, _attempt: object) -> tuple[None, None]:
        return None, None

    def is_flushing(self, _attempt: object) -> bool:
        return False

    def next_start_estimate(self, _job: int) -> None:
        return None

    def waiting_reason(self, _job: object) -> str:
        return self._problem


class StoreSnapshot:
    """A read-only view of the job store in a directory. Raises ShoalError if the store cannot be read."""

    def __init__(self, directory: str) -> None:
        self.store: JobStore = JobStore(directory, open_database_read_only(directory))

    def try_answer(self, request: JobMessage, problem: str) -> dict[str, Any] | None:
        """Answers a read-only request from the store. Returns None for a request that needs the running queue.

        `problem` is shown as the waiting reason of each unfinished task.
        """
        if not isinstance(request, ListJobs | ListTasks | AwaitJob):
            return None
        reports = JobReports(self.store, cast("Dispatcher", _OfflineDispatcher(self.store, problem)), time.time())
        return answer_read_only_request(with_job_id_for_number(request, self.store), self.store, reports, waited_s=0.0)


def remove_old_logs_in_home(directory: str, queue_id: str, order: RemoveOldLogs) -> None:
    """Removes the old logs of the queue in `directory`, and of the other queues in the same home directory.

    Those other queues may never run again to remove their own logs.
    """
    folders = runner_folders_by_queue_id()
    remove_old_logs(folders.pop(queue_id, []), order)
    for other in find_job_stores_in_home(os.path.dirname(directory)):
        if other.directory != directory:
            with contextlib.suppress(ShoalError), contextlib.closing(StoreSnapshot(other.directory).store) as store:
                remove_old_logs(folders.get(store.queue_id, []), store.log_cleanup_request(time.time()))
