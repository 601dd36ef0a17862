"""Finds, measures and ends all processes of a command. Elsewhere than on Linux, only its process group is known."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import sys

from . import QUEUE_FLAG, RUNNER_FLAG

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container, Iterable

_PR_SET_CHILD_SUBREAPER = 36


def adopt_orphans() -> None:
    """Makes this process the parent of each descendant whose own parent ends.

    A process group is not enough: torchrun and many other launchers start their workers in new sessions.
    """
    if sys.platform == "linux":
        with contextlib.suppress(ImportError):  # Python can be built without ctypes
            import ctypes

            ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def descendants(without: Container[int] = ()) -> dict[int, int]:
    """Returns the process group of each descendant of this process, by pid, but none below the children `without`.

    A queue is left out too. A job that submits the next one may have started it, and it must outlive that job.
    """
    children: dict[int, list[tuple[int, int]]] = {}
    for name in filter(str.isdigit, os.listdir("/proc") if sys.platform == "linux" else ()):
        # The program's name, in brackets, can contain anything.
        if fields := _proc(name, "stat").rpartition(b")")[2].split():
            children.setdefault(int(fields[1]), []).append((int(name), int(fields[2])))
    found = [child for child in children.pop(os.getpid(), ()) if child[0] not in without and not _is_queue(child[0])]
    for pid, _ in found:
        found.extend(children.pop(pid, ()))  # a breadth-first walk
    return dict(found)


def _is_queue(pid: int) -> bool:
    return f"\0jobs\0{QUEUE_FLAG}\0".encode() in _proc(str(pid), "cmdline")


def ignores(pid: int, number: int) -> bool:
    """Returns True if a process ignores the signal, as the background jobs of a script do with SIGINT."""
    masks = (line.split()[1] for line in _proc(str(pid), "status").splitlines() if line.startswith(b"SigIgn:"))
    return bool(int(next(masks, b"0"), 16) >> (number - 1) & 1)


def kill_orphans(keepers: Container[int] = ()) -> None:
    """Kills what a killed keeper has left to this process. `keepers`: the children that are no orphans."""
    while orphans := [pid for pid in descendants(keepers) if kill(pid, signal.SIGKILL)]:
        for pid in orphans:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)


def kill_under_claim(claim_id: str) -> None:
    """Kills the processes that have inherited this `SHOAL_CLAIM`, except a queue and what serves it."""
    mark, spared = f"SHOAL_CLAIM={claim_id}".encode(), {QUEUE_FLAG.encode(), RUNNER_FLAG.encode()}
    for name in filter(str.isdigit, os.listdir("/proc") if sys.platform == "linux" else ()):
        if mark in _proc(name, "environ").split(b"\0") and spared.isdisjoint(_proc(name, "cmdline").split(b"\0")):
            kill(int(name), signal.SIGKILL)


def memory_mb(pids: Iterable[int]) -> int:
    """Returns the memory that these processes use together. Pages that they share count once."""
    lines = (line for pid in pids for line in _proc(str(pid), "smaps_rollup").splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith(b"Pss:")) >> 10


def _proc(pid: str, name: str) -> bytes:
    try:
        with open(f"/proc/{pid}/{name}", "rb") as file:
            return file.read()
    except OSError:
        return b""


def kill(pid: int, number: int) -> bool:
    """Sends a signal to a process, or to the group `-pid`. Returns False if there is none that this user may signal."""
    try:
        os.kill(pid, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


class DeadMansSwitch:
    """Makes the kernel kill a process group when this process ends, also by SIGKILL. Linux only.

    The agent releases a claim as soon as its keeper is dead, and `pkill -9 shoal` leaves no process to clean up.
    PR_SET_PDEATHSIG would reach only the first process of the command. So the keeper holds both ends of a pipe that
    is set to signal-driven I/O, with SIGKILL as the signal: closing either end notifies the owner of the other one
    (fcntl(2): F_SETOWN, F_SETSIG).
    """

    def __init__(self) -> None:
        self._ends = os.pipe()

    def aim_at_own_group(self) -> None:
        """Arms the switch. The forked child calls this before `exec`, so the command never runs without it."""
        if sys.platform == "linux":
            for end in self._ends:
                fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpgrp())
                fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
                fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)
