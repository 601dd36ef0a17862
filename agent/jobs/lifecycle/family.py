"""Chooses among the processes of a command: those that SIGTERM spares at first, and those that `srun` has started.

A program that handles SIGTERM wants to finish its step and save. It needs its workers for that: PyTorch raises an
error in the trainer, also in the middle of the save, as soon as a worker of a data loader dies. So the workers of such
a program are spared until it has ended. A worker is a fork that has executed nothing else, or a process of Python's
multiprocessing. Any other child is a program in its own right, whose parent may be waiting for it to end.

A shell has no workers. Its forks are parts of the script, and a loop in one of them would start the next run.
"""

from __future__ import annotations

import os
import signal

from .. import processes

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from ..processes import ProcessEntry

SHELLS = frozenset({b"sh", b"bash", b"dash", b"zsh", b"ksh", b"ash", b"fish", b"csh", b"tcsh"})
# Parts of the command lines with which multiprocessing starts a worker, its fork server and its resource tracker.
_OF_MULTIPROCESSING = (b"multiprocessing.spawn ", b"multiprocessing.forkserver ", b"multiprocessing.resource_tracker ")


def spared_workers(family: Mapping[int, ProcessEntry]) -> dict[int, int]:
    """Returns the pid of each worker with that of its program. `family` lists parents before their children."""
    programs: dict[int, int] = {}
    for pid, process in family.items():
        if process.parent not in family or not (process.is_fork or _is_of_multiprocessing(pid)):
            continue
        if process.parent in programs:
            programs[pid] = programs[process.parent]
        elif processes.handles(process.parent, signal.SIGTERM) and not _is_shell(process.parent):
            programs[pid] = process.parent
    return programs


def steps(family: Mapping[int, ProcessEntry]) -> list[int]:
    """Returns the commands of `srun`: the topmost processes that have `SHOAL_STEP=1`."""
    within: set[int] = set()
    for pid, process in family.items():
        if process.parent in within or b"SHOAL_STEP=1" in processes.proc_file(pid, "environ").split(b"\0"):
            within.add(pid)
    return [pid for pid in within if family[pid].parent not in within]


def _is_of_multiprocessing(pid: int) -> bool:
    line = processes.proc_file(pid, "cmdline")
    return any(code in line for code in _OF_MULTIPROCESSING)


def _is_shell(pid: int) -> bool:
    try:
        return os.path.basename(os.readlink(b"/proc/%d/exe" % pid)).removesuffix(b" (deleted)") in SHELLS
    except OSError:
        return False
