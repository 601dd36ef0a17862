"""The messages between a job queue and its runner, the process that starts the queue's jobs on one node.

A `key` identifies one copy (rank) of one attempt of a task. The field names are the format on the wire.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Sequence

from ..model.keeper_messages import CopyEnded, CopyReady, CopyStarted, to_encodable
from ..model.plain import JobMessage
from ..model.spec import CopyLaunch, FileSet, JobTerms, Variables

_LOG_PART_BYTES = 1 << 20


class OpenRunner(JobMessage, kind="open"):
    """The job queue's first message to its runner process on a node.

    The runner checks that it is on the right machine: the agent at `socket` must have the id `node_id`.
    """

    queue_id: str
    node_id: str
    socket: str


class RunnerOpened(JobMessage, kind="opened"):
    """A runner's reply to `OpenRunner`. If `problem` is set, the runner exits.

    `is_elsewhere` means that ssh has reached the wrong machine. `release` is the version of the runner, and so of the
    keepers that it forks.
    """

    problem: str = ""
    is_elsewhere: bool = False
    warning: str = ""
    release: str = "0.0.0"


class WarningCleared(JobMessage, kind="warning-over"):
    """Tells the job queue that the runner's warning, which it sent in `RunnerOpened`, no longer applies."""


class PrepareCopy(JobMessage, kind="prepare"):
    """Asks a runner to fork a keeper process, which takes over the job's claim and waits for `StartKeeper`.

    Attributes:
        is_local: True if the job was submitted on the runner's machine, so that `variables` are its complete
            environment.
        log: the log's path. A relative path is in the runner's folder.
        fallback_log: the name of the default log, if the job may use that when it cannot create `log`.
        truncates_log, truncates_error_log: True if that file is emptied when the command starts.
        script: a batch script. It is saved as a file, whose path replaces the command's argument at `script_at`.
        features: the features that the runner's release must support.
        agent_release: the release that the node's agent asks for.
        files: those of `--send`. The command then runs in a new folder, which the queue fills before the start.
        folder_names: the names for that folder, best first.
    """

    key: str
    launch: CopyLaunch
    terms: JobTerms
    variables: Variables
    is_local: bool
    log: bytes
    error_log: bytes = b""
    fallback_log: bytes = b""
    truncates_log: bool = False
    truncates_error_log: bool = False
    heading: str = ""
    script: bytes = b""
    script_at: int = 0
    features: Sequence[str] = ()
    agent_release: str = ""
    files: FileSet | None = None
    folder_names: Sequence[str] = ()

    def with_directory(self, directory: bytes) -> PrepareCopy:
        """Returns this request with another working directory.

        Log paths inside the old directory move to the new one.
        """
        old = os.path.join(self.launch.directory, b"")
        log, error_log = (
            os.path.join(directory, path.removeprefix(old)) if path.startswith(old) else path
            for path in (self.log, self.error_log)
        )
        return self.replace(launch=self.launch.replace(directory=directory), log=log, error_log=error_log)


class StartKeeper(JobMessage, kind="start-copy"):
    """Tells a job's supervising process (keeper), which `PrepareCopy` has created, to start the job's command."""

    key: str
    master_port: int = 0


class EndKeeper(JobMessage, kind="end-copy"):
    """Asks a runner to cancel one copy of a job. If it `is_superseded`, it gets SIGKILL and no SIGTERM."""

    key: str
    is_superseded: bool = False


class WatchCopyStatus(JobMessage, kind="follow"):
    """Asks a runner to report the status of one copy of a job, now and until it exits.

    The copy may have been started by an earlier runner.
    """

    key: str


class WatchJobsOfOldNodeId(JobMessage, kind="follow-earlier"):
    """Asks a runner to report the jobs that ran under an earlier node id: those in `keys`, and any others it finds.

    A runner replies only if that node id belonged to its own machine.
    """

    keys: Sequence[str]
    node_id: str


class ForgetCopy(JobMessage, kind="forget"):
    """Tells a runner that the job queue has stored a copy's result, so the copy's files can be removed."""

    key: str


class RemoveOldLogs(JobMessage, kind="remove-unneeded-logs"):
    """Asks a runner to remove the unneeded old logs of all jobs whose number is below `first_kept_job`.

    The logs of `kept_tasks` are kept. The folders of the nodes in `served_nodes` are skipped, because those nodes have
    their own runners.

    The kind must not be `remove-old-logs`, at which a runner of 0.17.0 also deletes the logs of batch jobs.
    """

    first_kept_job: int
    kept_tasks: Sequence[str]
    served_nodes: Sequence[str] = ()


class CopyStatus(JobMessage, kind="news"):
    """The status of one copy of a job, as a runner reports it and as its status file stores it.

    `pid` is the process id of the copy's keeper.
    """

    key: str
    claim: str = ""
    log: bytes = b""
    pid: int = 0
    ready: CopyReady | None = None
    started: CopyStarted | None = None
    ended: CopyEnded | None = None


class ReadLog(JobMessage, kind="read-log"):
    """Asks a runner for the bytes of a log file from `offset` on."""

    path: bytes
    offset: int


class LogPart(JobMessage, kind="log-part"):
    """A runner's reply to `ReadLog`. If both `data` and `problem` are empty, the log ends at `offset`.

    `file` is the device and inode of the file that was read.
    """

    path: bytes
    offset: int
    data: bytes = b""
    problem: str = ""
    file: str = ""


def read_log_part(request: ReadLog) -> LogPart:
    """Reads up to 1 MiB of a local log file. An error is returned in the reply's `problem`, and is not raised."""
    part = LogPart(path=request.path, offset=request.offset)
    try:
        # Only a regular file can be read back. /dev/null has no content, and reading a pipe would block.
        if not stat.S_ISREG(os.stat(request.path).st_mode):
            return part
        with open(request.path, "rb") as log:
            log.seek(request.offset)
            status = os.fstat(log.fileno())
            return part.replace(data=log.read(_LOG_PART_BYTES), file=f"{status.st_dev}:{status.st_ino}")
    except OSError as error:
        return part.replace(problem=to_encodable(f"{os.fsdecode(request.path)}: {error.strerror}"))
