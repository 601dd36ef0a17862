"""`retry_job`: reruns a job, and the jobs of all the user's queues that were cancelled because of it.

A queue revives its own jobs. Only the dependent job records a dependency between two queues, so the others are found by
reading every store in the shared home directory.
"""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from ...errors import ShoalError
from ..system import state_dirs
from .batch import JobId, RemoteDependency
from .client import QueueClient, QueueFinder
from .client_messages import RetryJob, ReviveJob
from .database import open_database_read_only
from .multi_node.dependencies import is_dependency_met, load_remote_dependencies
from .store import JobStore, failed_dependency_error

_Stores = Mapping[QueueClient, JobStore]


class _JobKey(NamedTuple):
    queue_id: str
    job: int


class RetryResult(NamedTuple):
    """The outcome of a retry.

    `tasks` is the number of the job's requeued tasks, and `request` its resource request. `dependents` maps the id of
    each revived job to its number of tasks.
    """

    tasks: int
    request: Mapping[str, Any]
    dependents: dict[str, int]
    warnings: list[str]


def retry_job(queues: QueueFinder, request: RetryJob) -> RetryResult:
    """Requeues the unsuccessful tasks of a job, and the jobs that were cancelled because of them.

    Raises Refused if the job needs another one that has failed.
    """
    queue = queues.queue_of_job(target := request.target)
    warnings: list[str] = []
    with _open_stores(queues, warnings) as stores:
        retried = _check_job_in_shared_home(stores, queue, target)
    answer = queue.call(request)
    counts = _dependents_in(answer)
    dependents = {str(target.replace(job=job, task=None)): count for job, count in counts.items()}
    if retried is not None and answer["tasks"]:
        requeued = {retried, *(retried._replace(job=job) for job in counts)}
        # A revived job may in turn be needed by jobs of any queue.
        while requeued:
            requeued = _revive_dependents(queues, requeued, dependents, warnings)
    return RetryResult(answer["tasks"], answer["request"], dependents, list(dict.fromkeys(warnings)))


def _dependents_in(answer: Mapping[str, Any]) -> dict[int, int]:
    """Returns the numbers of tasks, by job, that a queue has revived by itself."""
    return {int(job): count for job, count in answer["dependents"].items()}


@contextlib.contextmanager
def _open_stores(queues: QueueFinder, warnings: list[str]) -> Generator[_Stores]:
    """Opens the present state of each store in the shared home directory; of none if there is only this node's."""
    directories: dict[QueueClient, str] = {queue: queue.store.directory for queue in queues.home_queues}
    if directories and queues.local_queue.exists:
        directories[queues.local_queue] = state_dirs.node_directory(queues.local_queue.node_id)
    with contextlib.ExitStack() as stack:
        stores: dict[QueueClient, JobStore] = {}
        for queue, directory in directories.items():
            try:
                database = stack.enter_context(contextlib.closing(open_database_read_only(directory)))
                stores[queue] = JobStore(directory, database)
            except ShoalError as error:
                warnings.append(f"a queue was not searched for jobs that need the retried one: {error.message}")
        yield stores


def _check_job_in_shared_home(stores: _Stores, queue: QueueClient, target: JobId) -> _JobKey | None:
    """Returns the key of a job, or None if `stores` lacks its queue. Raises Refused if it needs a failed job."""
    if (store := stores.get(queue)) is None:
        return None
    job = store.resolve_number(target).job
    needs = load_remote_dependencies(store, job) if job in store.jobs_held_up_by_other_queues() else []
    if failed := _find_failed_dependency(stores, needs):
        raise failed_dependency_error(target, failed.target)
    return _JobKey(store.queue_id, job)


def _find_failed_dependency(stores: _Stores, needs: Iterable[RemoteDependency]) -> RemoteDependency | None:
    by_id = {store.queue_id: store for store in stores.values()}
    known = (need for need in needs if need.queue_id in by_id)
    return next((need for need in known if is_dependency_met(by_id[need.queue_id], need) is False), None)


def _revive_dependents(
    queues: QueueFinder, requeued: set[_JobKey], dependents: dict[str, int], warnings: list[str]
) -> set[_JobKey]:
    """Revives the jobs that need one of `requeued` from another queue. Adds them to `dependents`, and returns them."""
    with _open_stores(queues, warnings) as stores:
        found = list(_find_dependents(stores, requeued))
    revived: set[_JobKey] = set()
    for queue, key, is_cancelled in found:
        suffix = queues.node_suffix_for_job_id(queue, key.job)
        try:
            answer = queue.call(ReviveJob(target=JobId(job=key.job)))
        except ShoalError as error:
            if is_cancelled:
                job_id = f"{key.job}{suffix}"
                warnings.append(f"job {job_id} stays cancelled: {error.message}; to rerun it: shoal retry {job_id}")
            continue
        if answer["tasks"]:
            for job, count in ({key.job: answer["tasks"]} | _dependents_in(answer)).items():
                dependents[f"{job}{suffix}"] = count
                revived.add(key._replace(job=job))
    return revived


def _find_dependents(stores: _Stores, requeued: set[_JobKey]) -> Iterator[tuple[QueueClient, _JobKey, bool]]:
    """Yields each job that needs one of `requeued` from another queue, and no failed job; and whether it is cancelled.

    A job that still waits is included, because its queue may have read the failure already, and be about to cancel it.
    """
    for queue, store in stores.items():
        for job in store.jobs_held_up_by_other_queues():
            needs = load_remote_dependencies(store, job)
            is_dependent = any(_JobKey(need.queue_id, need.target.job) in requeued for need in needs)
            if is_dependent and not _find_failed_dependency(stores, needs):
                yield queue, _JobKey(store.queue_id, job), store.is_finished(JobId(job=job))
