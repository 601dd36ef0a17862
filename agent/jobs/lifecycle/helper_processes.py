"""Chooses among the processes of a command: the helpers, which SIGTERM spares at first, and the commands of `srun`.

A program that handles SIGTERM wants to finish its step and save. It needs its helpers for that: one may write the
checkpoint, and PyTorch raises an error in the trainer as soon as a process of a data loader dies. But forks may be
trainers themselves, whose parent only joins them. Such a trainer has a handler too, and its parent is idle.
The table in `SparedHelpers.take_due_for_sigterm` is the rule. In case it errs, `CommandDeadlines` ends their wait at
two thirds of the grace.

A helper is a child that continues its parent's program, with no command of its own. A shell has none: its forks are
parts of the script, and a loop in one of them would start the next run. Nor has a launcher, whose children are the
trainers. The server of a FUSE file system, such as that of Apptainer's image, is a helper of all other processes.

The services and pools of some libraries are helpers too, and are known by name. Pipes and sockets would not tell them
from trainers: MPICH's ranks are connected to their parent in the same ways.
"""

from __future__ import annotations

import math
import os
import signal
from collections.abc import Container, Iterable, Mapping

from ..system import processes
from ..system.process_entry import ProcessEntry
from ..system.processes import ProcessTable
from .cpu_activity import CpuActivity

SHELLS = frozenset({b"sh", b"bash", b"dash", b"zsh", b"ksh", b"ash", b"fish", b"csh", b"tcsh"})
# Parts of the command lines with which multiprocessing starts a worker, its fork server and its resource tracker.
_OF_MULTIPROCESSING = (b"multiprocessing.spawn ", b"multiprocessing.forkserver ", b"multiprocessing.resource_tracker ")
# The same for the workers of joblib and of `torch.compile`.
_OF_POOLS = (b"loky.backend.popen_loky_posix", b"/compile_worker/__main__.py")
# The process names of the services of Weights & Biases and of PyTorch's shared memory. SIGTERM only ends them.
_SERVICES = ("wandb-core", "torch_shm_manag")
# The name that PyTorch gives the processes of a data loader. Their handler of SIGTERM only ends them.
_DATA_LOADER = "pt_data_worker"
# A helper computes if it has done so within these seconds.
_LATELY_SECONDS = 2.0


def find_helpers(job_processes: ProcessTable, launchers: Container[int]) -> dict[int, set[int]]:
    """Returns the pid of each helper with those of the programs that it serves. `job_processes` lists parents first."""
    savers = {pid for pid in job_processes if pid not in launchers and may_save_on_sigterm(pid) and not _is_shell(pid)}
    served: dict[int, set[int]] = {}
    for pid, process in job_processes.items():
        parent, is_service = process.parent, processes.process_name(pid) in _SERVICES
        if parent in job_processes and parent not in launchers:
            if is_service or _runs_parents_program(pid, process) or _is_pool_helper(pid, job_processes):
                served[pid] = served.get(parent, set()) | (savers & {parent})
        elif is_service:  # an orphan: a data loader of the first epoch starts the service that all later epochs use
            served[pid] = savers
    mounts = {pid for pid in job_processes if "/dev/fuse" in processes.open_files(pid)}
    served = {pid: programs - mounts for pid, programs in served.items()}
    served |= {pid: job_processes.keys() - mounts for pid in mounts}
    return {pid: programs for pid, programs in served.items() if programs}


def may_save_on_sigterm(pid: int) -> bool:
    """Returns True if a process has a handler of SIGTERM with which it might save."""
    return processes.handles_signal(pid, signal.SIGTERM) and processes.process_name(pid) not in (
        _DATA_LOADER,
        *_SERVICES,
    )


class SparedHelpers:
    """Decides when helpers get SIGTERM, without I/O.

    `spared`: those that have not got it, as `find_helpers` gives them.
    """

    def __init__(self, job_processes: Iterable[int], spared: Mapping[int, set[int]]) -> None:
        self.spared: dict[int, set[int]] = dict(spared)
        self._first = frozenset(job_processes)
        self._activity: dict[int, CpuActivity] = {}

    def take_due_for_sigterm(
        self, now: float, job_processes: ProcessTable, joining: Container[int], handling: Container[int]
    ) -> list[int]:
        """Returns the helpers that are no longer needed.

        `joining`: the processes that wait for a child's end. `handling`: the helpers for which `may_save_on_sigterm`
        holds.
        """
        living = {pid: process for pid, process in job_processes.items() if not process.is_zombie}
        # A program that has started another since the signal, such as an upload, is still saving.
        starters = {process.parent for pid, process in living.items() if pid not in self._first and not process.is_fork}
        idle_s: dict[int, float] = {}
        for pid, process in living.items():
            activity = self._activity.setdefault(pid, CpuActivity(now, process.cpu_s))
            idle_s[pid] = activity.update_idle_time(now, process.cpu_s, is_working=process.is_active or pid in starters)

        def needs(program: int, helper: int) -> bool:
            # The first row that applies says for how many seconds the program may be idle.
            table = (
                (program not in living, 0.0),
                (program in self.spared, math.inf),  # it has not been asked to save yet
                (helper not in handling, math.inf),  # the signal could only kill it, perhaps in the middle of a save
                (program in joining, 1.0),  # the helper is the trainer
                (idle_s[helper] < _LATELY_SECONDS, 10.0),  # it is the trainer, or loads the program's last batch
                (True, 30.0),  # the program may be waiting for the storage of its checkpoint
            )
            return idle_s.get(program, 0.0) < next(seconds for applies, seconds in table if applies)

        needed = {pid: {each for each in self.spared[pid] if needs(each, pid)} for pid in self.spared if pid in living}
        self.spared = {pid: programs for pid, programs in needed.items() if programs}
        due = [pid for pid in needed if pid not in self.spared]
        for pid in due:  # its own helpers are spared from now on
            del self._activity[pid]
        return due

    def take_all_remaining(self) -> list[int]:
        """Returns the remaining helpers, needed or not."""
        due, self.spared = list(self.spared), {}
        return due


def find_srun_steps(job_processes: ProcessTable) -> list[int]:
    """Returns the commands of `srun`: the topmost processes that have `SHOAL_STEP=1`."""
    within: set[int] = set()
    for pid, process in job_processes.items():
        if process.parent in within or b"SHOAL_STEP=1" in processes.read_proc_file(pid, "environ").split(b"\0"):
            within.add(pid)
    return [pid for pid in within if job_processes[pid].parent not in within]


def _runs_parents_program(pid: int, process: ProcessEntry) -> bool:
    line = processes.read_proc_file(pid, "cmdline")
    if process.is_fork or any(code in line for code in _OF_MULTIPROCESSING):
        return True
    is_title = b"\0" not in line.rstrip(b"\0 ")  # it has overwritten its arguments, as vLLM's engines do
    return is_title and _executable_path(pid) == _executable_path(process.parent)


def _is_pool_helper(pid: int, job_processes: ProcessTable) -> bool:
    """Returns True for a pool's worker, unless it is or runs a trainer. That is a sweep, which must stop at once."""
    line = processes.read_proc_file(pid, "cmdline")
    return any(code in line for code in _OF_POOLS) and not any(
        map(may_save_on_sigterm, processes.with_descendants([pid], job_processes))
    )


def _is_shell(pid: int) -> bool:
    return os.path.basename(_executable_path(pid)) in SHELLS


def _executable_path(pid: int) -> bytes:
    try:
        return os.readlink(b"/proc/%d/exe" % pid).removesuffix(b" (deleted)")
    except OSError:
        return b""
