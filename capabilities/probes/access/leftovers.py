"""Finds and kills processes that a program left behind, by the output pipe that they still hold open.

Killing the process group misses children that called setsid(2). There were three alternatives. A subreaper (prctl(2))
would also adopt the orphans of the embedding program. A control group needs permissions. A mark in the environment is
also inherited by services that were started on purpose. A proper service closes the inherited pipe, so it is not
killed. Works on Linux only; elsewhere nothing is found.

`programs` calls it after a program has ended.
"""

import contextlib
import os
import signal
import stat
from collections.abc import Iterator
from pathlib import Path

_PROC = Path("/proc")
_WRITES = os.O_WRONLY | os.O_RDWR


def end_writers(descriptor: int) -> int:
    """Kills the other processes that can write to this pipe, and returns their number.

    `descriptor`: the read end of the pipe.
    """
    status = os.fstat(descriptor)
    if not stat.S_ISFIFO(status.st_mode):
        return 0
    return sum(_kill_if_writer(pid, f"pipe:[{status.st_ino}]") for pid in _processes())


def _processes() -> Iterator[int]:
    with contextlib.suppress(OSError):
        for entry in os.scandir(_PROC):
            if entry.name.isdecimal() and int(entry.name) != os.getpid():
                yield int(entry.name)


def _kill_if_writer(pid: int, pipe: str) -> bool:
    """Kills a process if it holds the pipe.

    Checks again after opening the pidfd, because the pid may have been reused.
    """
    if not _holds(pid, pipe):
        return False
    with contextlib.suppress(OSError):
        if not hasattr(os, "pidfd_open"):  # conda's Python is built without it
            os.kill(pid, signal.SIGKILL)
            return True
        pidfd = os.pidfd_open(pid)
        try:
            if _holds(pid, pipe):
                signal.pidfd_send_signal(pidfd, signal.SIGKILL)
                return True
        finally:
            os.close(pidfd)
    return False


def _holds(pid: int, pipe: str) -> bool:
    with contextlib.suppress(OSError, ValueError):
        for entry in os.scandir(_PROC / str(pid) / "fd"):
            if os.readlink(entry.path) == pipe and _writes(pid, entry.name):  # noqa: PTH115 - text, not a path
                return True
    return False


def _writes(pid: int, descriptor: str) -> bool:
    """Returns True if the process opened the descriptor for writing.

    Readers must not be killed: they are this process and the children that it has just forked.
    """
    text = (_PROC / str(pid) / "fdinfo" / descriptor).read_text(encoding="ascii")
    flags = next(line.split()[1] for line in text.splitlines() if line.startswith("flags:"))
    return bool(int(flags, 8) & _WRITES)
