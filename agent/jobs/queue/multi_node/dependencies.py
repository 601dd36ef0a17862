"""`RemoteDependencyPoller`: polls the jobs of other queues for which jobs of this queue wait (`--after`).

The poller relies only on the other queue's store in the shared home. That works while the other node is down, and after
a takeover. The alternative was to hand the new job to the other queue, but then `submit` would need that node.

After a reboot, a queue starts only at its first request. So the poller *wakes* the other queue with a request when its
node is back.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from ....errors import NoMatch, ShoalError
from ...claiming.agent_client import JobClient
from ...model.plain import JobMessage
from ...system.events import EventQueue, start_daemon_thread
from ...system.ssh import SshEnvironment, is_login_denied
from ..batch import DONE, RemoteDependency
from ..client_messages import ListJobs
from .home_queue import SharedHomeQueue, find_node_row, host_down_error, is_alive_or_suspect
from .home_stores import find_home_stores

if TYPE_CHECKING:
    from ..store import JobStore

# Minimum number of seconds between two polls of the other queues' stores.
_MIN_POLL_SECONDS = 1.0
# Maximum shares of one core and of the wall time that polling may use. Each poll may copy a large store, and polling
# can go on for days.
_CPU_SHARE, _TIME_SHARE = 0.01, 0.1
# Seconds until another node's queue is sent the next wake-up request. The first applies after an answer or a denied ssh
# login, the second after any other failure.
_WAKE_SECONDS, _WAKE_RETRY_SECONDS = 600.0, 15.0
_AGENT_TIMEOUT_SECONDS = 10.0


class DependencyResults(JobMessage):
    """The result of one poll of the dependencies on other nodes' jobs.

    `met` lists the jobs whose remote dependencies are all met. `failed` maps a job to the id of a dependency that
    failed. `reasons` maps a job that still waits to the explanation for the user.
    """

    met: Sequence[int]
    failed: Mapping[int, str]
    reasons: Mapping[int, str]


class RemoteDependencyPoller:
    """Polls the jobs of other nodes on which the jobs of the queue in `directory` depend.

    `caller` returns the environment in which ssh runs to reach those nodes.
    """

    def __init__(self, directory: str, agent_socket: str, caller: Callable[[], SshEnvironment]) -> None:
        self._directory, self._agent_socket, self._get_ssh_environment = directory, agent_socket, caller
        self._dependencies: dict[int, list[RemoteDependency]] = {}
        self._is_polling, self._next_poll_at = False, -math.inf
        self._next_wake_at: dict[str, float] = {}

    def tick(self, store: JobStore, inbox: EventQueue) -> None:
        """Begins a look if one is due, in a thread. It posts `DependencyResults`."""
        if self._is_polling or time.monotonic() < self._next_poll_at:
            return
        needs = self._dependencies = {
            job: self._dependencies.get(job)
            or [*map(RemoteDependency.from_map, store.load_batch_or_blank(job).needs_elsewhere)]
            for job in store.jobs_with_remote_dependencies()
        }

        def work() -> None:
            began = time.monotonic()
            try:
                inbox.post(self, self.check_dependencies(needs))
            finally:
                pause = max(
                    _MIN_POLL_SECONDS, time.thread_time() / _CPU_SHARE, (time.monotonic() - began) / _TIME_SHARE
                )
                self._next_poll_at = began + pause
                self._is_polling = False

        if needs:
            self._is_polling = True
            try:
                start_daemon_thread(work)
            except ShoalError:
                self._is_polling = False

    def check_dependencies(self, needs: Mapping[int, Sequence[RemoteDependency]]) -> DependencyResults:
        """Checks the dependencies of each job. A job keeps waiting if the other queue's store cannot be read."""
        met: list[int] = []
        failed: dict[int, str] = {}
        reasons: dict[int, str] = {}
        by_queue = {need.queue_id: need for each in needs.values() for need in each}
        with contextlib.ExitStack() as stack:
            found = {queue_id: self._find_queue(need, stack) for queue_id, need in by_queue.items()}
            for job, own_needs in needs.items():
                open_ids: list[str] = []
                problems: list[str] = []
                for need in own_needs:
                    queue, problem = found[need.queue_id]
                    try:
                        is_met = None if queue is None else is_dependency_met(queue.snapshot.store, need)
                    except ShoalError as error:
                        is_met, problem = None, error.message
                    if is_met is None:
                        open_ids.append(str(need.target))
                        problems.append(problem)
                    elif not is_met:
                        failed.setdefault(job, str(need.target))
                if open_ids:
                    waits = f"waiting for job {', '.join(open_ids)}"
                    reasons[job] = "; ".join((waits, *filter(None, dict.fromkeys(problems))))
                elif job not in failed:
                    met.append(job)
        return DependencyResults(met=met, failed=failed, reasons=reasons)

    def _find_queue(self, need: RemoteDependency, stack: contextlib.ExitStack) -> tuple[SharedHomeQueue | None, str]:
        """Finds the queue that holds a dependency, even after a takeover, and makes sure that the queue runs.

        Returns the queue, or None if it is not found, and a description of any problem. `stack` closes the opened
        stores.
        """
        problem = f"the store of {need.target.node} is not in your home now"
        for store in find_home_stores(os.path.dirname(self._directory)):
            if store.origin.node_id != need.origin_id or store.directory == self._directory:
                continue
            queue = SharedHomeQueue(self._agent_socket, "", store, need.target.node)
            try:
                stack.callback(queue.snapshot.store.close)
            except ShoalError as error:
                problem = error.message
                continue
            if queue.snapshot.store.queue_id == need.queue_id:
                return queue, self._ensure_queue_runs(queue)
        return None, problem

    def _ensure_queue_runs(self, queue: SharedHomeQueue) -> str:
        """Sends a request that starts the queue if necessary. Returns the reason if its node is down, or else ""."""
        store = queue.store
        with contextlib.suppress(ShoalError), JobClient(self._agent_socket, _AGENT_TIMEOUT_SECONDS) as agent:
            if not is_alive_or_suspect(host := find_node_row(agent, store.host_id)):
                self._next_wake_at.pop(store.key, None)
                down = host_down_error(agent, store, queue.name, host)
                return f"{down.message}; {down.hint}"
            if time.monotonic() >= self._next_wake_at.get(store.key, -math.inf) and queue.has_unfinished_jobs():
                waking_client = SharedHomeQueue(
                    self._agent_socket, agent.hello()["node_id"], store, queue.name, self._get_ssh_environment()
                )
                self._next_wake_at[store.key] = time.monotonic() + _WAKE_SECONDS
                start_daemon_thread(
                    lambda: self._wake_queue(waking_client)
                )  # a login that hangs must not delay the next look
        return ""

    def _wake_queue(self, queue: SharedHomeQueue) -> None:
        """Sends a harmless request, which starts the queue. A failure other than a denied login is retried soon."""
        with contextlib.suppress(ShoalError):
            queue.call(ListJobs(limit=0))
        if queue.problem is not None and not is_login_denied(queue.problem.message):
            self._next_wake_at[queue.store.key] = time.monotonic() + _WAKE_RETRY_SECONDS


def is_dependency_met(store: JobStore, need: RemoteDependency) -> bool | None:
    """Returns whether a dependency is met, or None while its job is unfinished. Raises ShoalError on a read error."""
    try:
        if not store.is_finished(need.target):
            return None
        counts = store.task_counts(need.target)
    except NoMatch:  # the job ended so long ago that it was removed, so its outcome is unknown
        return not need.must_succeed
    return not need.must_succeed or counts[DONE] == sum(counts.values())
