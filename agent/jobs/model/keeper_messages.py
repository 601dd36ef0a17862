"""What a keeper is told, and what it reports. Release 0.2 has the same kinds, with fewer fields.

A keeper reports `CopyReady` when it holds its claim, `CopyStarted` after `StartCopy`, and exactly one `CopyEnded`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ...errors import Refused, ShoalError
from .plain import JobMessage, PlainValue

# Why shoal ended a command. Each is also the state of a task that ended so.
TIMEOUT, CANCELLED, LOST, FAILED = "timeout", "cancelled", "lost", "failed"
# The exit codes of timeout(1), and of shells for signal N, which they add to this.
TIMEOUT_EXIT_CODE, SIGNAL_EXIT_BASE = 124, 128
LEFTOVER_PROCESSES_WARNING = (
    "shoal stopped processes that the command left behind; if they should finish, end the script with `wait`"
)


class LogSpan(PlainValue):
    """The bytes of a log that were written while one command ran. `end` is None as long as it runs.

    `is_mixed`: some of them did not come through the command's output.
    `mark`: two offsets around `start`, and the CRC-32 of the bytes between them. If those change, the file was emptied.
    """

    start: int = 0
    end: int | None = None
    is_mixed: bool = False
    mark: Sequence[int] | None = None


class StartCopy(JobMessage, kind="start"):
    """Starts the command. `master_port`: that of copy 0, for a distributed job.

    `measure`: sample its memory. From release 0.9 on, a keeper always does.
    """

    measure: bool = False
    master_port: int = 0


class ForwardSignal(JobMessage, kind="signal"):
    """A signal for this process, or for the command. It goes by name, because numbers differ between systems."""

    name: str


class EndCopy(JobMessage, kind="end"):
    """Ends the command, with its grace. Without a `cause`, another copy has failed, or the caller is gone."""

    cause: str = ""


class CopyReady(JobMessage, kind="ready"):
    """The keeper holds the claim. `master_port` is free on its node."""

    master_port: int = 0
    warning: str = ""


class CopyStarted(JobMessage, kind="started"):
    """The command starts now. `at`: by the node's wall clock. `keeper`: the `process_fingerprint` of that process.

    `edited_script`: the job's script, if it is no longer as it was at `submit`.
    `tmpdir`: the job's temporary directory, which a runner removes if the keeper is killed.
    """

    at: float
    keeper: str = ""
    edited_script: bytes = b""
    tmpdir: bytes = b""
    log: LogSpan | None = None


class CopySuspended(JobMessage, kind="stopped"):
    """The command was stopped by the signal `name`. `whole_job`: the caller's process group must stop too."""

    name: str
    whole_job: bool


class CopyEnded(JobMessage, kind="ended"):
    """No process of the command is left. `problem`: a failure of shoal, as on the wire. `cause`: why shoal ended it.

    `skip`: nothing has run, and another node may do. `is_elsewhere`: ssh has led to another machine.
    `wall_ms` is None if the command never started. `reason`: for the cause `FAILED`, why its worker counts as failed;
    for `CANCELLED`, why an on-demand worker was stopped.
    """

    code: int
    problem: dict[str, Any] | None = None
    cause: str = ""
    reason: str = ""
    skip: bool = False
    is_elsewhere: bool = False
    is_foreign: bool = False
    """The program is built for another processor. That also counts as `lacks_files`."""
    wall_ms: int | None = None
    peak_mb: int = 0
    peak_gpu_mb: int | None = None
    time_s: float | None = None
    """The time limit with its extensions."""
    strayed: str = ""
    """What the command took of GPUs that it was not given, in words."""
    memory_warning: str = ""
    """That the command exceeded its claimed memory, or failed when its node ran out of memory, in words."""
    left_processes: bool = False
    """The command exited by itself, and shoal stopped processes that it left behind."""
    log: LogSpan | None = None

    @property
    def error_message(self) -> str:
        return self.problem["msg"] if self.problem else ""

    @property
    def lacks_files(self) -> bool:
        """True if the node has no directory or virtual environment for the job, which seldom changes by itself."""
        return self.problem is not None and self.problem["kind"] == Refused.kind

    def gpu_overuse_warning(self, claimed_mb: int) -> str:
        """Returns a warning if the command took more memory of a GPU than its claim had; otherwise ""."""
        if self.strayed:
            return self.strayed
        if not 0 < claimed_mb < (self.peak_gpu_mb or 0):
            return ""
        return f"the job took {self.peak_gpu_mb}MiB of a GPU, but had claimed {claimed_mb}MiB; raise --gpu-memory"


def stray_gpu_warning(stray_gpus: Sequence[Mapping[str, int]]) -> str:
    """Returns the warning for the field `stray_gpus` of a claim; empty if it has none."""
    taken = " and ".join(
        (f"{gpu['memory_mb']}MiB of " if gpu["memory_mb"] else "") + f"GPU {gpu['index']}" for gpu in stray_gpus
    )
    return taken and f"the job took {taken}, which it was not given; it should not choose GPUs by itself"


class LinkPing(JobMessage, kind="ping"):
    """Asks the far end of a link for `LinkPong`."""


class LinkPong(JobMessage, kind="alive"):
    """The far end of a link still answers."""


class StartBarrier:
    """Opens when all copies of a job are ready. None starts before, so a node that fails costs only a new request."""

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


def end_with_error(error: ShoalError, *, skip: bool = False) -> CopyEnded:
    return CopyEnded(code=error.exit_code, problem=error.to_wire(), skip=skip)
