"""The messages between a queue and its runner on one node. A `key` names one copy of one attempt of a task."""

from __future__ import annotations

import os
import stat
from collections.abc import Sequence

from ..model.keeper_messages import CopyEnded, CopyReady, CopyStarted
from ..model.plain import JobMessage
from ..model.spec import CopyLaunch, JobTerms, Variables

_LOG_PART_BYTES = 1 << 20


class OpenRunner(JobMessage, kind="open"):
    """The first message. The runner checks that `socket` belongs to the agent of `node_id`."""

    queue_id: str
    node_id: str
    socket: str


class RunnerOpened(JobMessage, kind="opened"):
    """The answer to `OpenRunner`. With a `problem`, the runner ends. `is_elsewhere`: it is on another machine.

    `release`: that of the runner, and so of the keepers that it forks. Runners tell it since 0.5.
    """

    problem: str = ""
    is_elsewhere: bool = False
    warning: str = ""
    release: str = "0.4.0"


class WarningCleared(JobMessage, kind="warning-over"):
    """The warning of `RunnerOpened` holds no more."""


class PrepareCopy(JobMessage, kind="prepare"):
    """Forks a keeper, which adopts the claim and waits for `StartKeeper`. A relative log is in the runner's folder.

    `is_local`: `variables` are of this machine. `script` is saved as a file, whose path replaces an argument.
    `features`: what the release of the runner must have. `agent_release`: the one that the agent asks for, since 0.5.
    """

    key: str
    launch: CopyLaunch
    terms: JobTerms
    variables: Variables
    is_local: bool
    log: bytes
    error_log: bytes = b""
    heading: str = ""
    script: bytes = b""
    script_at: int = 0
    features: Sequence[str] = ()
    agent_release: str = ""

    def with_directory(self, directory: bytes) -> PrepareCopy:
        """Returns the order with another working directory. Logs below the first one move along."""
        old = os.path.join(self.launch.directory, b"")
        log, error_log = (
            os.path.join(directory, path.removeprefix(old)) if path.startswith(old) else path
            for path in (self.log, self.error_log)
        )
        return self.replace(launch=self.launch.replace(directory=directory), log=log, error_log=error_log)


class StartKeeper(JobMessage, kind="start-copy"):
    """Starts a prepared copy."""

    key: str
    master_port: int = 0


class EndKeeper(JobMessage, kind="end-copy"):
    """Cancels a copy."""

    key: str


class FollowCopy(JobMessage, kind="follow"):
    """Asks for the news of a copy that an earlier runner may have started, now and until it has ended."""

    key: str


class FollowPreviousNode(JobMessage, kind="follow-earlier"):
    """`FollowCopy` for these copies of the node `node_id`, and all that it has left. Only that machine answers."""

    keys: Sequence[str]
    node_id: str


class ForgetCopy(JobMessage, kind="forget"):
    """The queue has stored the end of this copy."""

    key: str


class RemoveOldLogs(JobMessage, kind="remove-old-logs"):
    """The tasks of all jobs below `first_kept_job` ended long ago, except `kept_tasks`. Runners obey it since 0.10.

    `served_nodes`: the ids of the other nodes that have a runner, and so clean their own folders.
    """

    first_kept_job: int
    kept_tasks: Sequence[str]
    served_nodes: Sequence[str] = ()


class CopyStatus(JobMessage, kind="news"):
    """All that is known of a copy. It is also the content of the copy's file, where `pid` is the keeper's."""

    key: str
    claim: str = ""
    log: bytes = b""
    pid: int = 0
    ready: CopyReady | None = None
    started: CopyStarted | None = None
    ended: CopyEnded | None = None


class ReadLog(JobMessage, kind="read-log"):
    """Asks for the next part of a log."""

    path: bytes
    offset: int


class LogPart(JobMessage, kind="log-part"):
    """The answer to `ReadLog`. Without `data` and `problem`, the log ends at `offset`."""

    path: bytes
    offset: int
    data: bytes = b""
    problem: str = ""


def read_log_part(request: ReadLog) -> LogPart:
    """Reads the part of a log on this machine."""
    part = LogPart(path=request.path, offset=request.offset)
    try:
        if not stat.S_ISREG(os.stat(request.path).st_mode):  # /dev/null, or a pipe whose reader would wait
            return part
        with open(request.path, "rb") as log:
            log.seek(request.offset)
            return part.replace(data=log.read(_LOG_PART_BYTES))
    except OSError as error:
        return part.replace(problem=f"{os.fsdecode(request.path)}: {error.strerror}")
