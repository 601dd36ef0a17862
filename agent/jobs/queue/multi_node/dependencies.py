"""`RemoteDependencyPoller`: follows the jobs of other queues for which jobs of this queue wait (`--after`).

It reads the other queue's store in the shared home, and believes nothing else. That works while the other node is
down, and after a takeover. The alternative was to hand the new job to the other queue, but then `submit` would need
that node.

After a reboot, a queue starts only at its first request. So this module sends one when the other node is back.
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

# Seconds between two looks, at least.
_LOOK_SECONDS = 1.0
# The checks may use these shares of a core and of the wall time. Each check may copy a large store, for days on end.
_CPU_SHARE, _TIME_SHARE = 0.01, 0.1
# Seconds until a queue is asked again: after an answer or a refused key, and after any other failure.
_ASK_SECONDS, _RETRY_SECONDS = 600.0, 15.0
_AGENT_SECONDS = 10.0


class DependencyResults(JobMessage):
    """The jobs whose needs are all `met`. By job: the id that has `failed` it, or the `reasons` why it still waits."""

    met: Sequence[int]
    failed: Mapping[int, str]
    reasons: Mapping[int, str]


class RemoteDependencyPoller:
    """For the queue in `directory`. `caller` returns the login whose ssh reaches other nodes."""

    def __init__(self, directory: str, agent_socket: str, caller: Callable[[], SshEnvironment]) -> None:
        self._directory, self._agent_socket, self._caller = directory, agent_socket, caller
        self._needs: dict[int, list[RemoteDependency]] = {}
        self._is_looking, self._look_at = False, -math.inf
        self._ask_at: dict[str, float] = {}

    def tick(self, store: JobStore, inbox: EventQueue) -> None:
        """Begins a look if one is due, in a thread. It posts `DependencyResults`."""
        if self._is_looking or time.monotonic() < self._look_at:
            return
        needs = self._needs = {
            job: self._needs.get(job)
            or [*map(RemoteDependency.from_map, store.load_batch_or_blank(job).needs_elsewhere)]
            for job in store.jobs_with_remote_dependencies()
        }

        def work() -> None:
            began = time.monotonic()
            try:
                inbox.post(self, self.check_dependencies(needs))
            finally:
                pause = max(_LOOK_SECONDS, time.thread_time() / _CPU_SHARE, (time.monotonic() - began) / _TIME_SHARE)
                self._look_at = began + pause
                self._is_looking = False

        if needs:
            self._is_looking = True
            try:
                start_daemon_thread(work)
            except ShoalError:
                self._is_looking = False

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
        """Returns the queue of a job, wherever a takeover has moved it, and the problem that stalls that queue."""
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
        with contextlib.suppress(ShoalError), JobClient(self._agent_socket, _AGENT_SECONDS) as agent:
            if not is_alive_or_suspect(host := find_node_row(agent, store.host_id)):
                self._ask_at.pop(store.key, None)
                down = host_down_error(agent, store, queue.name, host)
                return f"{down.message}; {down.hint}"
            if time.monotonic() >= self._ask_at.get(store.key, -math.inf) and queue.has_unfinished_jobs():
                twin = SharedHomeQueue(self._agent_socket, agent.hello()["node_id"], store, queue.name, self._caller())
                self._ask_at[store.key] = time.monotonic() + _ASK_SECONDS
                start_daemon_thread(lambda: self._wake_queue(twin))  # a login that hangs must not delay the next look
        return ""

    def _wake_queue(self, queue: SharedHomeQueue) -> None:
        with contextlib.suppress(ShoalError):
            queue.call(ListJobs(limit=0))
        if queue.problem is not None and not is_login_denied(queue.problem.message):
            self._ask_at[queue.store.key] = time.monotonic() + _RETRY_SECONDS


def is_dependency_met(store: JobStore, need: RemoteDependency) -> bool | None:
    """Returns whether a need is met; None while its job is unfinished. Raises ShoalError after a read error."""
    try:
        if not store.is_finished(need.target):
            return None
        counts = store.task_counts(need.target)
    except NoMatch:  # it ended so long ago that it was removed, and nobody knows how
        return not need.must_succeed
    return not need.must_succeed or counts[DONE] == sum(counts.values())
