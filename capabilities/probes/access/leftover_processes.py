"""Finds and kills processes that a program left behind, by the output pipe that they still hold open.

Killing the process group misses children that called setsid(2). There were three alternatives. A subreaper (prctl(2))
would also adopt the orphans of the embedding program. A control group needs permissions. A mark in the environment is
also inherited by services that were started on purpose. A proper service closes the inherited pipe, so it is not
killed. Works on Linux only; elsewhere nothing is found.

A process that the host forked while the program started holds the pipe too, and so do its children and daemons. These
must never be killed. Their parents and sessions prove nothing, but their descriptor does. The host opened the pipe with
O_CLOEXEC, and a fork keeps that flag. The program got its copy through exec, which only a copy without the flag
survives. A fork also inherits the pipe's read end, which the program never gets.
"""

import contextlib
import os
import signal
import stat
from collections.abc import Iterator
from pathlib import Path

_PROC = Path("/proc")


def kill_pipe_writers(descriptor: int) -> int:
    """Kills the leftover processes of a probe's program that still hold its output pipe, and returns their number.

    `descriptor`: the read end of the pipe.
    """
    status = os.fstat(descriptor)
    if not stat.S_ISFIFO(status.st_mode):
        return 0
    return sum(_kill_if_writer(pid, f"pipe:[{status.st_ino}]") for pid in _other_pids())


def kill_process_group(group: int, session: int) -> None:
    """Kills a process group whose leader may have been reaped, if the group is in the session of a probe's program.

    The session shows that the group's id has not been reused: no process of the host can join an existing session.
    """
    for pid in _other_pids():
        with contextlib.suppress(OSError):
            if os.getsid(pid) == session and os.getpgid(pid) == group:
                os.killpg(group, signal.SIGKILL)
                return


def _other_pids() -> Iterator[int]:
    with contextlib.suppress(OSError):
        for entry in os.scandir(_PROC):
            if entry.name.isdecimal() and int(entry.name) != os.getpid():
                yield int(entry.name)


def _kill_if_writer(pid: int, pipe: str) -> bool:
    """Kills a process if it has inherited the output pipe from the probe's program. Returns True if it was killed.

    The pipe is checked a second time after the pidfd is opened, because a new process may have got the pid meanwhile.
    """
    if not _has_inherited_pipe(pid, pipe):
        return False
    with contextlib.suppress(OSError):
        if not hasattr(os, "pidfd_open"):  # conda's Python is built without it
            os.kill(pid, signal.SIGKILL)
            return True
        pidfd = os.pidfd_open(pid)
        try:
            if _has_inherited_pipe(pid, pipe):
                signal.pidfd_send_signal(pidfd, signal.SIGKILL)
                return True
        finally:
            os.close(pidfd)
    return False


def _has_inherited_pipe(pid: int, pipe: str) -> bool:
    """Returns True if the process has inherited the pipe from the probe's program.

    Such a process holds only the pipe's write end, and at least one of its descriptors for the pipe lacks O_CLOEXEC.
    """
    try:
        copies = list(_pipe_descriptor_flags(pid, pipe))
    except (OSError, ValueError):
        return False
    if not all(flags & os.O_WRONLY for flags in copies):
        return False
    return any(not flags & os.O_CLOEXEC for flags in copies)


def _pipe_descriptor_flags(pid: int, pipe: str) -> Iterator[int]:
    """Yields the open flags of each descriptor by which the process holds the pipe."""
    with os.scandir(_PROC / str(pid) / "fd") as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):  # the process has just closed this descriptor
                if os.readlink(entry.path) == pipe:  # noqa: PTH115 - text, not a path
                    text = (_PROC / str(pid) / "fdinfo" / entry.name).read_text(encoding="ascii")
                    yield int(text.partition("flags:")[2].partition("\n")[0], 8)
