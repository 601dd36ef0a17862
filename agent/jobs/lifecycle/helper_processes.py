"""Finds a job's helper processes, whose SIGTERM is postponed, and decides when they get it. Also finds `srun` steps.

A program that handles SIGTERM wants to finish its step and save. It needs its *helpers* for that: a helper may write
the checkpoint, and PyTorch raises an error in the trainer as soon as a data loader process dies. So helpers are
*spared*: they get SIGTERM later. But a forked child may itself be the trainer, with a parent that only waits for it.
Such a trainer also handles SIGTERM, and its parent is idle. `SubprocessSigtermScheduler` has the
rules that tell the cases apart. In case they err, `CommandDeadlines` ends the sparing after two thirds of the grace
period.

A helper is a child that continues its parent's program, and has no command of its own. A shell has no helpers: its
forks are parts of the script, and a loop in one of them would start the next run. Nor does a launcher such as torchrun,
whose children are the trainers. The server of a FUSE file system, such as the one for an Apptainer image, is a helper
of all other processes.

The services and worker pools of some libraries are helpers too, and are recognised by name. Their pipes and sockets
would not distinguish them from trainers, because MPICH's ranks are connected to their parent in the same ways.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Container, Iterable, Mapping

from ..system import processes
from ..system.process_entry import ProcessEntry
from ..system.processes import ProcessTable
from .cpu_activity import CpuActivity

SHELLS = frozenset({b"sh", b"bash", b"dash", b"zsh", b"ksh", b"ash", b"fish", b"csh", b"tcsh"})
_FORK_SERVER_MARKER = b"multiprocessing.forkserver "
_RESOURCE_TRACKER_MARKER = b"multiprocessing.resource_tracker "
# Substrings of the command lines of the workers, the fork server and the resource tracker of `multiprocessing`.
_MULTIPROCESSING_MARKERS = (b"multiprocessing.spawn ", _FORK_SERVER_MARKER, _RESOURCE_TRACKER_MARKER)
# Substrings of the command lines of the pool workers of joblib and of `torch.compile`.
_POOL_WORKER_MARKERS = (b"loky.backend.popen_loky_posix", b"/compile_worker/__main__.py")
# The process names of the Weights & Biases service and PyTorch's shared memory manager. Neither saves work on SIGTERM.
_SERVICE_NAMES = ("wandb-core", "torch_shm_manag")
# The process name of PyTorch's data loader workers. They have a SIGTERM handler, but it only makes them exit.
_DATA_LOADER_NAME = "pt_data_worker"
# A helper process counts as busy if it has used significant CPU time within this many seconds.
_RECENTLY_BUSY_SECONDS = 2.0
# A program counts as waiting for its pool of workers once it has been idle for this many seconds.
_WAITING_SECONDS = 0.5


def find_subprocesses_needed_to_save_work(
    job_processes: ProcessTable, launchers: Container[int]
) -> dict[int, set[int]]:
    """Finds the subprocesses, such as data loaders, that a program needs while it saves its work after SIGTERM.

    Returns a map from each such subprocess's pid to the pids of the programs that need it.

    `job_processes` must list parents first. `launchers` has the pids of programs like torchrun. Their children are the
    main programs, and so are not returned as their subprocesses.
    """
    saving_programs = {pid for pid in find_savers(job_processes) if pid not in launchers and not _is_shell(pid)}
    programs_by_helper: dict[int, set[int]] = {}
    for pid, process in job_processes.items():
        parent = process.parent
        is_service = processes.process_name(pid) in _SERVICE_NAMES
        if parent in job_processes and parent not in launchers:
            if (
                is_service
                or _is_fork_or_multiprocessing_child(pid, process)
                or _is_pool_worker_without_sigterm_handler(pid, job_processes)
            ):
                # Record which programs need this subprocess: its parent, if the parent saves its work on SIGTERM, and
                # every program that needs the parent.
                programs_by_helper[pid] = programs_by_helper.get(parent, set()) | (saving_programs & {parent})
        elif is_service:
            # A background service whose parent has exited may be needed by any program. PyTorch's shared memory manager
            # is an example: a short-lived data loader starts it, and later data loaders use it.
            programs_by_helper[pid] = saving_programs

    # Any process may write its files through a FUSE file system. So a FUSE server counts as needed by every process
    # that is not itself a FUSE server.
    fuse_servers = {pid for pid in job_processes if "/dev/fuse" in processes.open_files(pid)}
    programs_by_helper = {pid: programs - fuse_servers for pid, programs in programs_by_helper.items()}
    programs_by_helper |= {pid: job_processes.keys() - fuse_servers for pid in fuse_servers}
    return {pid: programs for pid, programs in programs_by_helper.items() if programs}


def may_save_work_on_sigterm(pid: int) -> bool:
    """Returns True if the process has a SIGTERM handler, and so might save its work before it exits.

    Returns False for data loaders and for known services, because their handlers only make them exit.
    """
    if not processes.handles_signal(pid, signal.SIGTERM):
        return False
    return processes.process_name(pid) not in (_DATA_LOADER_NAME, *_SERVICE_NAMES)


def find_savers(job_processes: ProcessTable) -> set[int]:
    """Returns the processes that might save work on SIGTERM.

    A fork server saves nothing, although it has its program's handler if the main module sets one on import.
    """
    return set(filter(may_save_work_on_sigterm, job_processes)) - _find_fork_servers(job_processes)


def find_programs_waiting_for_children(job_processes: ProcessTable) -> set[int]:
    """Returns the processes that only wait for a child to exit, as in `Process.join` of `multiprocessing`.

    The children that a fork server starts for a program are the server's own, so the program cannot use wait(2). It
    polls pipes instead, to which the server writes their exit codes.
    """
    waiting = set(filter(processes.is_waiting_for_child, job_processes))
    for server in _find_fork_servers(job_processes):
        program = job_processes[server].parent
        polled = processes.polled_files(program) if program in job_processes else None
        if polled and polled.issubset(processes.open_files(server)):
            waiting.add(program)
    return waiting


def only_multiprocessing_services_remain(job_processes: ProcessTable) -> bool:
    """Returns True if only fork servers and resource trackers are left, which do none of the user's work.

    They exit after their program, but a fork server that has imported a library such as PyTorch takes seconds for that.
    """
    others = job_processes.keys() - _find_fork_servers(job_processes)
    # The command line of an exiting process is empty.
    lines = filter(None, (processes.read_proc_file(pid, "cmdline") for pid in others))
    return bool(job_processes) and all(_RESOURCE_TRACKER_MARKER in line for line in lines)


def _find_fork_servers(job_processes: ProcessTable) -> set[int]:
    """Returns the fork servers of `multiprocessing`, without their children, which have the same command line."""
    return {
        pid
        for pid, process in job_processes.items()
        if not process.is_fork and _FORK_SERVER_MARKER in processes.read_proc_file(pid, "cmdline")
    }


class SubprocessSigtermScheduler:
    """Decides when to send the postponed SIGTERM to helper processes, such as data loaders. It does no I/O."""

    def __init__(self, job_processes: Iterable[int], spared: Mapping[int, set[int]]) -> None:
        self.spared: dict[int, set[int]] = dict(spared)
        """Maps each helper process that has not been sent SIGTERM yet to the pids of the programs that need it."""
        self._initial_pids = frozenset(job_processes)
        self._activity: dict[int, CpuActivity] = {}

    def pop_pids_due_for_sigterm(
        self,
        now: float,
        job_processes: ProcessTable,
        waiting_for_child: Container[int],
        saving_helpers: Container[int],
        overdue_pool_workers: Container[int],
    ) -> list[int]:
        """Returns the subprocesses that can get SIGTERM now, because no program needs them to save its work any more.

        They are no longer tracked afterwards.

        `waiting_for_child` has the pids that only wait for a child. `saving_helpers` has the subprocesses that handle
        SIGTERM, and so might save work of their own. `overdue_pool_workers` have had their time to finish a task.
        """
        alive = {pid: process for pid, process in job_processes.items() if not process.is_zombie}
        idle_s = self._update_idle_times(now, alive)

        def is_needed(helper: int, program: int) -> bool:
            """Returns True if `program` may still be saving its work, so that its subprocess `helper` must live on."""
            if program not in alive:
                return False
            # A program that has not been sent SIGTERM yet has not even begun to save.
            if program in self.spared:
                return True
            # An idle program waits for the pool's task. The worker's death ends that wait, so that it can save.
            if helper in overdue_pool_workers:
                return idle_s[program] < _WAITING_SECONDS
            # A subprocess that saves nothing itself gains nothing from SIGTERM, and its death could ruin the save.
            if helper not in saving_helpers:
                return True
            # Either process may be the one with work to save. If it is the subprocess, the program just sits idle. So
            # keep the subprocess from SIGTERM only until the program has been idle for a while.
            is_helper_busy = idle_s[helper] < _RECENTLY_BUSY_SECONDS
            # The program only waits for a child, so the subprocess most likely does the real work.
            if program in waiting_for_child:
                max_idle_s = 1.0
            # The subprocess either does the real work, or is loading the program's last batch of data.
            elif is_helper_busy:
                max_idle_s = 10.0
            # Both are idle. The program may be waiting for its checkpoint to be stored.
            else:
                max_idle_s = 30.0
            return idle_s[program] < max_idle_s

        needed_by = {
            helper: {program for program in programs if is_needed(helper, program)}
            for helper, programs in self.spared.items()
            if helper in alive
        }
        self.spared = {helper: programs for helper, programs in needed_by.items() if programs}
        due = [helper for helper in needed_by if helper not in self.spared]
        # A process that now gets SIGTERM may begin to save its work. Reset its idle time, so that the subprocesses
        # which it needs are not terminated right away.
        for helper in due:
            del self._activity[helper]
        return due

    def _update_idle_times(self, now: float, alive: ProcessTable) -> dict[int, float]:
        """Samples the CPU time of each process, and returns the seconds for which each has been idle."""
        # A program that has started another program since SIGTERM, such as an upload, counts as still saving.
        parents_of_new_programs = {
            process.parent for pid, process in alive.items() if pid not in self._initial_pids and not process.is_fork
        }
        idle_s: dict[int, float] = {}
        for pid, process in alive.items():
            activity = self._activity.setdefault(pid, CpuActivity(now, process.cpu_s))
            is_working = process.is_active or pid in parents_of_new_programs
            idle_s[pid] = activity.update_idle_time(now, process.cpu_s, is_working=is_working)
        return idle_s

    def pop_all_pids_awaiting_sigterm(self) -> list[int]:
        """Returns all helper processes that still await SIGTERM, even those still needed, and stops tracking them."""
        due = list(self.spared)
        self.spared = {}
        return due


def find_srun_steps(job_processes: ProcessTable) -> list[int]:
    """Returns the pids of the commands that `srun` started: the topmost processes with the variable `SHOAL_STEP=1`."""
    step_pids: set[int] = set()
    for pid, process in job_processes.items():
        if process.parent in step_pids or b"SHOAL_STEP=1" in processes.read_proc_file(pid, "environ").split(b"\0"):
            step_pids.add(pid)
    return [pid for pid in step_pids if job_processes[pid].parent not in step_pids]


def _is_fork_or_multiprocessing_child(pid: int, process: ProcessEntry) -> bool:
    """Returns True if the process continues its parent's program, as a fork or a `multiprocessing` child does."""
    cmdline = processes.read_proc_file(pid, "cmdline")
    if process.is_fork or any(marker in cmdline for marker in _MULTIPROCESSING_MARKERS):
        return True
    # A command line of a single word suggests that the process has replaced it with a title, as vLLM's engines do.
    has_custom_title = b"\0" not in cmdline.rstrip(b"\0 ")
    return has_custom_title and _executable_path(pid) == _executable_path(process.parent)


def is_pool_worker(pid: int) -> bool:
    cmdline = processes.read_proc_file(pid, "cmdline")
    return any(marker in cmdline for marker in _POOL_WORKER_MARKERS)


def _is_pool_worker_without_sigterm_handler(pid: int, job_processes: ProcessTable) -> bool:
    """Returns True for a worker of a process pool, such as joblib's, that has no work to save on SIGTERM.

    If the worker or one of its descendants handles SIGTERM, the pool probably runs several training programs. Those
    must get SIGTERM at once, so that they can save their work.
    """
    if not is_pool_worker(pid):
        return False
    return not any(map(may_save_work_on_sigterm, processes.with_descendants([pid], job_processes)))


def _is_shell(pid: int) -> bool:
    return os.path.basename(_executable_path(pid)) in SHELLS


def _executable_path(pid: int) -> bytes:
    try:
        return os.readlink(b"/proc/%d/exe" % pid).removesuffix(b" (deleted)")
    except OSError:
        return b""
