"""Finds a job's helper processes, whose SIGTERM is postponed, and decides when they get it. Also finds `srun` steps.

A program that handles SIGTERM wants to finish its step and save. It needs its *helpers* for that: a helper may write
the checkpoint, and PyTorch raises an error in the trainer as soon as a data loader process dies. So helpers are
*spared*: they get SIGTERM later. But a forked child may itself be the trainer, with a parent that only waits for it.
Such a trainer also handles SIGTERM, and its parent is idle. `SparedHelpers.take_due_for_sigterm` has the rules that
tell the cases apart. In case they err, `CommandDeadlines` ends the sparing after two thirds of the grace period.

A helper is a child that continues its parent's program, and has no command of its own. A shell has no helpers: its
forks are parts of the script, and a loop in one of them would start the next run. Nor does a launcher such as torchrun,
whose children are the trainers. The server of a FUSE file system, such as the one for an Apptainer image, is a helper
of all other processes.

The services and worker pools of some libraries are helpers too, and are recognised by name. Their pipes and sockets
would not distinguish them from trainers, because MPICH's ranks are connected to their parent in the same ways.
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
# Substrings of the command lines of the workers, the fork server and the resource tracker of `multiprocessing`.
_MULTIPROCESSING_MARKERS = (
    b"multiprocessing.spawn ",
    b"multiprocessing.forkserver ",
    b"multiprocessing.resource_tracker ",
)
# Substrings of the command lines of the pool workers of joblib and of `torch.compile`.
_POOL_WORKER_MARKERS = (b"loky.backend.popen_loky_posix", b"/compile_worker/__main__.py")
# The process names of the Weights & Biases service and PyTorch's shared memory manager. Neither saves work on SIGTERM.
_SERVICE_NAMES = ("wandb-core", "torch_shm_manag")
# The process name of PyTorch's data loader workers. They have a SIGTERM handler, but it only makes them exit.
_DATA_LOADER_NAME = "pt_data_worker"
# A helper process counts as busy if it has used significant CPU time within this many seconds.
_RECENTLY_BUSY_SECONDS = 2.0


def find_helpers(job_processes: ProcessTable, launchers: Container[int]) -> dict[int, set[int]]:
    """Returns the pid of each helper with those of the programs that it serves. `job_processes` lists parents first."""
    savers = {pid for pid in job_processes if pid not in launchers and may_save_on_sigterm(pid) and not _is_shell(pid)}
    served: dict[int, set[int]] = {}
    for pid, process in job_processes.items():
        parent, is_service = process.parent, processes.process_name(pid) in _SERVICE_NAMES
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
        _DATA_LOADER_NAME,
        *_SERVICE_NAMES,
    )


class SparedHelpers:
    """Decides when to send the postponed SIGTERM to helper processes, such as data loaders. It does no I/O."""

    def __init__(self, job_processes: Iterable[int], spared: Mapping[int, set[int]]) -> None:
        self.spared: dict[int, set[int]] = dict(spared)
        """Maps each helper process that has not been sent SIGTERM yet to the pids of the programs that need it."""
        self._initial_pids = frozenset(job_processes)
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
        starters = {
            process.parent for pid, process in living.items() if pid not in self._initial_pids and not process.is_fork
        }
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
                (idle_s[helper] < _RECENTLY_BUSY_SECONDS, 10.0),  # it is the trainer, or loads the program's last batch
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
        """Returns all helper processes that still await SIGTERM, even those still needed, and stops tracking them."""
        due, self.spared = list(self.spared), {}
        return due


def find_srun_steps(job_processes: ProcessTable) -> list[int]:
    """Returns the pids of the commands that `srun` started: the topmost processes with the variable `SHOAL_STEP=1`."""
    step_pids: set[int] = set()
    for pid, process in job_processes.items():
        if process.parent in step_pids or b"SHOAL_STEP=1" in processes.read_proc_file(pid, "environ").split(b"\0"):
            step_pids.add(pid)
    return [pid for pid in step_pids if job_processes[pid].parent not in step_pids]


def _runs_parents_program(pid: int, process: ProcessEntry) -> bool:
    line = processes.read_proc_file(pid, "cmdline")
    if process.is_fork or any(code in line for code in _MULTIPROCESSING_MARKERS):
        return True
    is_title = b"\0" not in line.rstrip(b"\0 ")  # it has overwritten its arguments, as vLLM's engines do
    return is_title and _executable_path(pid) == _executable_path(process.parent)


def _is_pool_helper(pid: int, job_processes: ProcessTable) -> bool:
    """Returns True for a pool's worker, unless it is or runs a trainer. That is a sweep, which must stop at once."""
    line = processes.read_proc_file(pid, "cmdline")
    return any(code in line for code in _POOL_WORKER_MARKERS) and not any(
        map(may_save_on_sigterm, processes.with_descendants([pid], job_processes))
    )


def _is_shell(pid: int) -> bool:
    return os.path.basename(_executable_path(pid)) in SHELLS


def _executable_path(pid: int) -> bytes:
    try:
        return os.readlink(b"/proc/%d/exe" % pid).removesuffix(b" (deleted)")
    except OSError:
        return b""
