"""Finds and reads the user's job queues on other nodes, for `shoal jobs`, `shoal logs` and `shoal cancel`.

A job queue is the process that stores and starts the jobs that one user has submitted on one node. Its database is in
the user's home directory. If another node shares that directory, the database can be read from here even while the node
is down. Any other queue can be reached only by ssh.
"""

from __future__ import annotations

import argparse
import functools
import time
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

from ....errors import NoMatch, Refused, ShoalError, Unreachable
from ....jobs.claiming.agent_client import JobClient
from ....jobs.queue.batch import parse_job_id
from ....jobs.queue.client import QueueClient, QueueFinder
from ....jobs.queue.multi_node.home_queue import SharedHomeQueue
from ....jobs.system.events import start_daemon_thread
from ... import output
from ...command import TIMEOUT_S

T = TypeVar("T")
# Timeout for reading the job queues of other nodes. A queue that has just started takes up to 5 s to respond.
_ANSWER_SECONDS = 12.0
# Maximum number of job queues to read in parallel. Each read uses file descriptors for a database, the agent or ssh.
_READERS = 64
# Maximum number of job ids or names to list in one message.
_NAMED = 8


def listed(ids: Sequence[str]) -> str:
    """Joins the items with commas. A long list is cut short, and ends with a count such as `and 3 more`."""
    more = f" and {len(ids) - _NAMED} more" if len(ids) > _NAMED else ""
    return ", ".join(ids[:_NAMED]) + more


def _readable(queues: QueueFinder) -> list[SharedHomeQueue]:
    """Returns the other job queues in the shared home directory whose jobs have not all expired.

    Prints a warning for each queue whose database cannot be read.
    """
    found: list[SharedHomeQueue] = []
    for queue in queues.home_queues:
        try:
            if not queue.are_all_jobs_past_retention:
                found.append(queue)
        except ShoalError as error:
            output.warn(f"your jobs of {queue.name} are left out: {error.message}")
    return found


def home_queues(queues: QueueFinder) -> list[QueueClient]:
    """Returns a client for each of the user's other job queues in the shared home directory.

    If all jobs of a queue have finished, its client reads the database directly, which avoids an ssh login.
    """
    return [queue if queue.has_unfinished_jobs() else queue.as_offline_client("") for queue in _readable(queues)]


def other_queues(queues: QueueFinder, *, logs_in: bool) -> list[QueueClient]:
    """Returns the job queues of other nodes whose jobs `shoal jobs` should list.

    Nodes that do not share this home directory need an ssh login. Their queues are included only if `logs_in` is true.
    Otherwise a warning names those nodes.
    """
    found = home_queues(queues)
    nodes = sorted(queues.claims_of_queues_outside_shared_home())
    if nodes and not logs_in:
        output.warn(f"you also have jobs that were submitted on {listed(nodes)}; to list them, add --everywhere")
        return found
    for node in nodes:
        try:
            found.append(queues.current_queue_of_node(node))
        except ShoalError as error:
            output.warn(f"your jobs of {node} are left out: {error.message}")
    return found


def from_each(queues: Sequence[QueueClient], read: Callable[[QueueClient], T]) -> list[tuple[QueueClient, T]]:
    """Reads all queues side by side. A node that is slow or fails gets a warning, and its store answers if it can."""
    outcomes: dict[QueueClient, tuple[T] | ShoalError] = {}

    def work(queue: QueueClient) -> None:
        try:
            outcomes[queue] = (read(queue),)
        except ShoalError as error:
            outcomes[queue] = error

    def work_through() -> None:
        while time.monotonic() < until and (queue := next(unread, None)):
            work(queue)

    # Queues without a store in the home go first, because nothing can answer for them after the deadline.
    unread = iter(sorted(queues, key=lambda queue: isinstance(queue, SharedHomeQueue)))
    until = time.monotonic() + _ANSWER_SECONDS
    for thread in [start_daemon_thread(work_through) for _ in queues[:_READERS]]:
        thread.join(max(0.0, until - time.monotonic()))
    found: list[tuple[QueueClient, T]] = []
    for asked in queues:
        queue, node = asked, asked.job_id_suffix.removeprefix("@")
        if queue not in outcomes and isinstance(queue, SharedHomeQueue):
            work(queue := queue.as_offline_client(f"{node} does not answer"))
        outcome = outcomes.get(queue, Unreachable("it does not answer"))
        if isinstance(outcome, ShoalError):
            output.warn(f"your jobs of {node} are left out: {outcome.message}")
        else:
            found.append((queue, outcome[0]))
    warn_of_problems(queue for queue, _ in found)
    return found


def warn_of_problems(queues: Iterable[QueueClient]) -> None:
    """Warns about each job queue that has unfinished jobs but could not be reached.

    The jobs of such a queue are shown from its database, so their state may be out of date.
    """
    for queue in queues:
        if (
            isinstance(queue, SharedHomeQueue)
            and (problem := queue.problem) is not None
            and queue.has_unfinished_jobs()
        ):
            hint = f"; {problem.hint}" if problem.hint else ""
            output.warn(f"your jobs of {queue.name} are shown as they were last stored: {problem.message}{hint}")


def unfinished_elsewhere(queues: QueueFinder, name: str | None) -> list[tuple[list[str], Callable[[], QueueClient]]]:
    """Returns for each other queue the ids of its unfinished jobs, or of those with a name, and a way to reach it."""
    found: list[tuple[list[str], Callable[[], QueueClient]]] = []
    for queue in _readable(queues):
        ids = [
            f"{job}{queues.node_suffix_for_job_id(queue, job)}" for job in queue.snapshot.store.unfinished_job_ids(name)
        ]
        if ids:
            found.append((ids, lambda queue=queue: queue))
    for node, rows in sorted(queues.claims_of_queues_outside_shared_home().items()):
        if jobs := sorted({parse_job_id(row["job"]).job for row in rows if name in (None, row["note"])}):
            found.append(([f"{job}@{node}" for job in jobs], functools.partial(queues.current_queue_of_node, node)))
    return found


def take_over_from(node: str, queues: QueueFinder, options: argparse.Namespace) -> str:
    """Takes over each store whose ids end with the node, or whose queue that node ran. Returns the name in the ids."""
    from ....jobs.queue.multi_node.takeover import take_over_queue

    node = node.removeprefix("@")
    meant = [
        queue
        for queue in queues.home_queues
        if queue.matches_node(node) or queue.store.host_id == queues.current_node_id(node)
    ]
    if not meant:
        hint = "a takeover needs a home that both nodes share; shoal jobs lists the jobs in yours"
        raise NoMatch(f"your home has no jobs of {node} that this node could take over", hint=hint)
    taken = [queue for queue in meant if queue.store.host_id == queues.local_queue.node_id]
    errors: list[ShoalError] = []
    with JobClient(options.socket or None, TIMEOUT_S) as agent:
        for queue in (queue for queue in meant if queue not in taken):
            try:
                take_over_queue(agent, queues.local_queue.node_id, queue)
                taken.append(queue)
            except ShoalError as error:
                errors.append(error)
    # A node that came back with a new id may have a new store too, which is refused and needs no word.
    errors.sort(key=lambda error: isinstance(error, Refused))
    if errors and not (taken and isinstance(errors[0], Refused)):
        raise errors[0]
    return taken[0].name
