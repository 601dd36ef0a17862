"""The messages to and from a keeper, the process that holds a claim and runs one copy of a job's command.

A keeper reports `CopyReady` when it holds its claim, `CopyStarted` after `StartCommandRequest`, and exactly one
`CopyEnded`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ...errors import Refused, ShoalError
from ...protocol.evictions import REQUEUE
from .plain import JobMessage, PlainValue
from .use import gpu_overuse_warning

# The causes for which shoal ends a command. Each is also the final state of a task that was ended for that cause.
TIMEOUT, CANCELLED, LOST, FAILED = "timeout", "cancelled", "lost", "failed"
# timeout(1) exits with 124 at the time limit. Shells report a command that signal N killed as 128 + N.
TIMEOUT_EXIT_CODE, SIGNAL_EXIT_BASE = 124, 128
LEFTOVER_PROCESSES_WARNING = (
    "shoal stopped processes that the command left behind; if they should finish, end the script with `wait`"
)


class LogSpan(PlainValue):
    """The range of bytes in a log file that was written while one command ran. `end` is None while it runs.

    `is_mixed` is True if something other than the command's output also wrote into the range.

    `mark` detects a truncation of the file. It is [first offset, end offset, CRC-32] of some bytes around `start`,
    which then no longer match. `seals` have the same form, and cover the first and last bytes of a finished output.

    `inode` tells whether two nodes mean the same file. `has_emptied` is True if the file was emptied for this command.
    `path` is set if the file is not the one that was asked for.
    """

    start: int = 0
    end: int | None = None
    is_mixed: bool = False
    mark: Sequence[int] | None = None
    seals: Sequence[Sequence[int]] | None = None
    inode: int | None = None
    has_emptied: bool = False
    path: bytes | None = None


class StartCommandRequest(JobMessage, kind="start"):
    """Tells the keeper to start the command.

    In a distributed job, `master_port` is the port on which rank 0 listens.
    """

    master_port: int = 0


class ForwardSignal(JobMessage, kind="signal"):
    """Forwards a signal to the receiver or its command. It is sent by name, because numbers differ between systems."""

    name: str


class StopCommandRequest(JobMessage, kind="end"):
    """Tells the keeper to stop the command, with the usual grace period.

    An empty `cause` means that another copy of the job has failed, or that the process which started the job is gone.
    With `is_superseded`, the command is killed at once instead.
    """

    cause: str = ""
    is_superseded: bool = False


class CopyReady(JobMessage, kind="ready"):
    """Reports that a node has taken over the job's reserved resources, and is ready to start the command.

    In a distributed job, `master_port` is a free port on that node. `folder` is the one that awaits the job's files.
    """

    master_port: int = 0
    warning: str = ""
    folder: bytes | None = None


class CopyStarted(JobMessage, kind="started"):
    """Reports that the command is starting.

    `at` is the start time by the node's wall clock. `keeper` is the `process_fingerprint` of the keeper process.
    `edited_script` names the job's script if that has changed since `submit`. `tmpdir` is the job's temporary
    directory, which the runner removes if the keeper is killed.

    The keeper repeats the report when `log` changes, and with `is_flushing` when it only waits for the disks.
    """

    at: float
    keeper: str = ""
    edited_script: bytes = b""
    tmpdir: bytes = b""
    is_flushing: bool = False
    log: LogSpan | None = None


class CopySuspended(JobMessage, kind="stopped"):
    """Reports that the signal `name` has suspended the command.

    With `whole_job`, `shoal exec` must suspend its whole process group, and not only itself.
    """

    name: str
    whole_job: bool


class ProcessUse(JobMessage, kind="use"):
    """What the processes of a running command have used so far. None means unknown."""

    peak_memory_mb: int | None = None
    cpus_used: float | None = None


class CopyEnded(JobMessage, kind="ended"):
    """Reports that a job's command has ended: all of its processes have exited, or it could not be started.

    - `problem`: an error of shoal itself, encoded as a map.
    - `cause`: why shoal stopped the command.
    - `reason`: details of `cause`. For `FAILED`, it says why the server or job counts as failed. For `CANCELLED`, it
      says why an on-demand server was stopped.
    - `skip`: True if nothing has run, so the job may try another node.
    - `is_elsewhere`: True if ssh reached a different machine than the reserved node.
    - `wall_ms`: the run time, or None if the command never started.
    """

    code: int
    problem: dict[str, Any] | None = None
    cause: str = ""
    reason: str = ""
    skip: bool = False
    eviction: str | None = None
    """If the job was evicted, `REQUEUE` or `LOSE` (see `protocol/evictions`). Its `cause` is then `LOST`."""
    is_elsewhere: bool = False
    is_foreign: bool = False
    """True if the program is built for another CPU architecture. `lacks_files` is then True as well."""
    wall_ms: int | None = None
    peak_mb: int = 0
    peak_gpu_mb: int | None = None
    gpu_overuse_mb: int = 0
    """The most GPU memory that the command's own processes used beyond its share."""
    cpus_used: float | None = None
    gpu_use_percent: int | None = None
    gpu_shortage: str = ""
    """Says who held the memory of the command's share when it failed."""
    time_s: float | None = None
    """The time limit in seconds, including any extensions."""
    strayed: str = ""
    """The warning text if the command used GPUs that were not assigned to it."""
    memory_warning: str = ""
    """The warning text if the command exceeded its claimed memory, or failed when its node ran out of memory."""
    disk_warning: str = ""
    """The warning text about disks that could not be flushed, and about lost output that `reason` does not name."""
    has_clash: bool = False
    """True if a result of `--fetch` could not have its name. The job's queue sets this field, and the next."""
    has_unsaved_results: bool = False
    left_processes: bool = False
    """True if the command exited by itself, and shoal stopped processes that it left behind."""
    log: LogSpan | None = None

    @property
    def error_message(self) -> str:
        return self.problem["msg"] if self.problem else ""

    @property
    def is_start_failure(self) -> bool:
        """For a command that never began, True if its node is to blame. It is not if the job had to yield."""
        return self.problem is not None and self.eviction != REQUEUE

    @property
    def lacks_files(self) -> bool:
        """True if the node lacks the job's directory or virtual environment. A retry on that node seldom helps."""
        return self.problem is not None and self.problem["kind"] == Refused.kind

    def gpu_overuse_warning(self, claimed_mb: int) -> str:
        """Returns a warning if the command used an unassigned GPU, or more GPU memory than it claimed; else ""."""
        return self.strayed or gpu_overuse_warning(claimed_mb, self.gpu_overuse_mb)


def unclaimed_gpu_use_warning(stray_gpus: Sequence[Mapping[str, int]]) -> str:
    """Returns a warning that lists the GPUs which a job used without having claimed them, or "" if there are none."""
    taken = " and ".join(
        (f"{gpu['memory_mb']}MiB of " if gpu["memory_mb"] else "") + f"GPU {gpu['index']}" for gpu in stray_gpus
    )
    return taken and f"the job took {taken}, which it was not given; it should not choose GPUs by itself"


class LinkPing(JobMessage, kind="ping"):
    """Asks the process at the other end of an ssh connection to reply with `LinkPong`."""


class LinkPong(JobMessage, kind="alive"):
    """The reply to `LinkPing`. It shows that the remote process is still responsive."""


class StartBarrier:
    """A barrier that opens when all copies of a job are ready to start.

    No copy starts earlier. So if a node fails before then, nothing has run, and the job only has to request new claims.
    """

    def __init__(self, copies: int) -> None:
        self._copies = copies
        self._ready: dict[int, CopyReady] = {}

    def mark_ready(self, rank: int, ready: CopyReady) -> None:
        self._ready[rank] = ready

    @property
    def ready_count(self) -> int:
        return len(self._ready)

    @property
    def is_open(self) -> bool:
        return self.ready_count == self._copies

    @property
    def master_port(self) -> int:
        return self._ready[0].master_port

    @property
    def warnings(self) -> list[str]:
        return list(dict.fromkeys(ready.warning for ready in self._ready.values() if ready.warning))


def exit_report_for_error(error: ShoalError, *, skip: bool = False) -> CopyEnded:
    """Returns the report that one copy of a job has ended with `error`. With `skip`, the job may try another node."""
    problem = {key: to_encodable(value) if isinstance(value, str) else value for key, value in error.to_wire().items()}
    return CopyEnded(code=error.exit_code, problem=problem, skip=skip)


def to_encodable(text: str) -> str:
    """Returns a text that can be sent and stored, also if it names a file whose name is not UTF-8."""
    return text.encode(errors="replace").decode()
