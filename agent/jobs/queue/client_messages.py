"""What a client asks its queue. A connection carries one `QueueCall` and one `QueueAnswer`.

Each request may be repeated after a lost connection.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ..model.plain import JobMessage, PlainValue
from ..system.ssh import SshEnvironment
from .batch import BatchJob, JobId


class ProcessLimits(PlainValue):
    """The restrictions that a process passes to its children. `hard_limits`: by their names in `resource`.

    `namespaces`: a queue that was started in a container would end with it.
    """

    hard_limits: Mapping[str, int]
    niceness: int
    namespaces: Sequence[str] = ()

    def is_at_least_as_strict_as(self, other: ProcessLimits) -> bool:
        """Returns True if the other process may do all that this one may."""
        limits = (limit <= other.hard_limits.get(name, limit) for name, limit in self.hard_limits.items())
        return self.niceness >= other.niceness and all(limits)


class QueueCall(JobMessage, kind="call"):
    """A `request` as a map. The queue opens its next links with the `caller`'s ssh agent.

    `inheritance`: the caller's restrictions. A queue with tighter ones exits without an answer, so that the caller
    starts a new queue.
    """

    request: Mapping[str, Any]
    caller: SshEnvironment | None = None
    inheritance: ProcessLimits | None = None


class KeyedQueueCall(JobMessage, kind="keyed-call"):
    """Asks a bridge to pass a `request` to the queue in the directory `key`.

    It is a kind of its own, because a bridge of release 0.3 would ignore a field and ask its node's own queue.
    """

    request: Mapping[str, Any]
    key: str


class QueueAnswer(JobMessage, kind="answer"):
    """The `result` of a request, or an `error` as on the agent's socket. Queues tell their `release` since 0.5."""

    result: Mapping[str, Any] | None = None
    error: Mapping[str, Any] | None = None
    release: str = "0.4.0"


class SubmitBatch(JobMessage, kind="submit"):
    """Stores a job with its indices or lines. Answer: `id`."""

    batch: BatchJob
    tasks: Sequence[int] | Sequence[bytes]
    token: str


class SubmitBatchV04(SubmitBatch, kind="submit-0.4"):
    """The same for a job with terms that a queue of release 0.3 would drop (`BatchJob.features_beyond_0_3`).

    Such a queue refuses this kind.
    """


class SubmitBatchV05(SubmitBatchV04, kind="submit-0.5"):
    """The same for a job with terms that a queue of release 0.4 would drop."""


SUBMIT_REQUEST_BY_RELEASE: dict[str, type[SubmitBatchV04]] = {"0.4.0": SubmitBatchV04, "0.5.0": SubmitBatchV05}
"""By `BatchJob.min_queue_release`, the kind of request that all older queues refuse."""


def is_submission(request: Mapping[str, Any]) -> bool:
    """Takes a request as a map, because reading it would drop the fields of a later release."""
    return request.get("kind", "").partition("-")[0] == "submit"


class SetTimeLimit(JobMessage, kind="limit"):
    """Sets the time limit of a job's later tasks, if `time_s` is given.

    Answer: the job's `spec`, the number of `waiting` tasks of the id, and the `claims` of its active ones by task id.
    """

    target: JobId
    time_s: float | None = None


class OpenLinks(JobMessage, kind="open-links"):
    """Logs in at nodes, given as names by id. Answer: `problems`, `warnings`, and the number of `open` links.

    `insists`: log in even during the backoff after a refused login, because the user may just have fixed ssh.
    """

    nodes: Mapping[str, str]
    insists: bool = False


class ListJobs(JobMessage, kind="jobs"):
    """Answer: `jobs`, with at most `limit` finished and as many unfinished ones; the `total` of all.

    With `after`, the answer is a page of the `jobs` with higher ids, and `next` as for `ListTasks`. A queue before
    release 0.10 ignores `after`.
    """

    limit: int
    after: int | None = None


class AwaitJob(JobMessage, kind="await"):
    """Answer: the summary of a job or task, as soon as it is over, or else after `seconds`."""

    target: JobId
    seconds: float = 0.0


class ListTasks(JobMessage, kind="tasks"):
    """Answer: `tasks` of one id or of all jobs, their `definitions`, and `next`: `after` for the next page, or None."""

    target: JobId | None = None
    after: Sequence[int] = (0, -1)


class CancelJobs(JobMessage, kind="cancel"):
    """Cancels one id, or all unfinished jobs, or those with a `name`. Answer: `cancelled`, the tasks by id."""

    target: JobId | None = None
    name: str | None = None


class RetryJob(JobMessage, kind="retry"):
    """Answer: the number of `tasks` that wait again, and the `request` of their job."""

    target: JobId


class FetchLog(JobMessage, kind="log"):
    """Answer: the `data` of a log from `offset` on; none at its end."""

    node_id: str
    node: str
    path: bytes
    offset: int
