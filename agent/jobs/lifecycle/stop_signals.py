"""Decides which of a job's processes gets which signal when the job is stopped. `CommandDeadlines` does the timing.

shoal promises that a program gets one SIGTERM, and then a grace period to save its work. Sending SIGTERM to all
processes at once would break that promise, because the processes around the program would disturb its save. So some
processes are *spared*, which means that they get their signals later:

    process                  SIGTERM                                  SIGKILL                      details
    -----------------------  ---------------------------------------  ---------------------------  ------------
    any not named below      at once                                  after the grace
    helper of a program      when the program no longer needs it,     after the grace              `helper_processes`
      that handles SIGTERM     or after 2/3 of the grace
    pool worker that such    the same, or after 1/2 of the grace      after the grace              `helper_processes`
      a program waits for
    launcher above such      2 s after its programs have exited,      after the grace              `launchers`
      a program                or when it restarts one
    `srun`'s subshell there  never                                    after the grace              `launchers`
    pixi there, unawaited    never, since it would pass it on         at once                      `launchers`
    restarted program        never                                    at once                      `launchers`
    reader of a pipe         at once; the keeper reads in its place   after the grace              `pipes`
    Podman's own process     as a launcher                            up to 10 s after the grace   `containers`
    Docker's client          at once                                  up to 10 s after the grace   `containers`
    Docker's container       from its client                          after the grace, by Docker   `containers`

Ctrl-C is handled differently. Its SIGINT goes to the command's process group, as in a shell, and
`terminate_processes_missed_by_signal` later sends SIGTERM to the processes that SIGINT has missed.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable

from ..system import processes
from ..system.processes import ProcessGroup, ProcessTable
from . import helper_processes
from .containers import JobContainers
from .launchers import LauncherKind, LauncherSigtermScheduler, find_launcher_processes, pixi_processes_to_kill_on_stop
from .pipes import OutputPipeGuard


class StopSignalSender:
    """Sends the signals that stop one command, in an order that lets its programs save their work.

    In every method, `job_processes` must be the command's current processes, parents first.
    """

    def __init__(self, group: ProcessGroup, containers: JobContainers, pipes: OutputPipeGuard) -> None:
        self._group, self._containers, self._pipes = group, containers, pipes
        self._helpers = helper_processes.SubprocessSigtermScheduler((), {})
        self._launchers = LauncherSigtermScheduler({}, {}, set())

    @property
    def pids_with_postponed_sigterm(self) -> set[int]:
        """The processes whose SIGTERM is still postponed, because a program needs them while it saves its work."""
        return {*self._helpers.spared, *self._launchers.spared}

    def warn_of_time_limit(self, job_processes: ProcessTable, signal_number: int, *, shell_only: bool) -> None:
        """Sends the signal that warns a job of its time limit, like Slurm's `--signal` option.

        With `shell_only` the signal goes to the job's first process, and otherwise to the commands started by `srun`.
        """
        launchers = find_launcher_processes(job_processes)
        if shell_only:
            targets = job_processes.keys() & {self._group.leader}
        else:
            targets = helper_processes.find_srun_steps(job_processes)
        for target in targets:
            programs = [pid for pid in processes.with_descendants([target], job_processes) if pid not in launchers]
            is_handled = any(processes.handles_or_awaits_signal(pid, signal_number) for pid in programs)
            # Do not warn a program that handles SIGTERM but not the warning signal, because the warning would kill it
            # before it saves. PyTorch Lightning is such a program, unless it runs under a real Slurm.
            if is_handled or not any(map(helper_processes.may_save_work_on_sigterm, programs)):
                processes.send_signal(target, signal_number)

    def terminate(self, job_processes: ProcessTable) -> None:
        """Begins to stop the job: sends SIGTERM to its processes, so that its programs save their work and exit.

        Some processes get SIGTERM later, from `send_postponed_sigterms`, because their exit would disturb the saving.
        These are subprocesses such as data loaders, and launchers such as torchrun.
        """
        launchers = find_launcher_processes(job_processes)
        helpers = helper_processes.find_subprocesses_needed_to_save_work(job_processes, launchers)
        may_save = helper_processes.find_savers(job_processes)
        self._helpers = helper_processes.SubprocessSigtermScheduler(job_processes, helpers)
        self._launchers = LauncherSigtermScheduler(job_processes, launchers, savers=may_save - {*helpers, *launchers})

        # Protect the processes that outlive SIGTERM from SIGPIPE, in case the readers of their output exit first.
        self._pipes.keep_output_pipes_open(job_processes, writers={*may_save, *self._launchers.spared})
        self._containers.terminate()
        # Tell the subshells that run `srun` commands not to start any more of them. Their shell code, in `slurm/shell`,
        # traps SIGURG for that.
        _signal_each((pid for pid in launchers if launchers[pid] is LauncherKind.SRUN), signal.SIGURG)

        # Send SIGTERM. The package manager pixi may get SIGKILL instead, because it would start its next task once the
        # user's program has exited. Its descendants are signalled last, so that no parent can react to the exit of a
        # child before it has been signalled itself.
        pixi_pids = pixi_processes_to_kill_on_stop(job_processes, self.pids_with_postponed_sigterm)
        pixi_trees = processes.with_descendants(pixi_pids, job_processes)
        self._send_to_all(job_processes, signal.SIGTERM, excluded={*self.pids_with_postponed_sigterm, *pixi_trees})
        _signal_each(pixi_pids, signal.SIGKILL)
        _signal_each((pid for pid in pixi_trees if pid not in self.pids_with_postponed_sigterm), signal.SIGTERM)

    def send_postponed_sigterms(
        self, job_processes: ProcessTable, now: float, *, even_if_still_needed: bool, ends_awaited_pools: bool
    ) -> None:
        """Sends the postponed SIGTERM to the processes that no program needs any longer for saving its work.

        These are helpers, such as data loaders, and launchers, such as torchrun. With `even_if_still_needed`, it also
        terminates the helpers that are still needed. With `ends_awaited_pools`, it terminates the pool workers for
        which a program only waits.
        """
        # Kill any process of the package manager pixi whose parent has exited, or it would start its next task. It was
        # left alive because its parent handles SIGTERM. But such a parent may still exit, as bash does with a trap on
        # EXIT.
        orphans = [
            pid
            for pid in self.pids_with_postponed_sigterm & job_processes.keys()
            if job_processes[pid].parent not in job_processes
        ]
        _signal_each(pixi_processes_to_kill_on_stop(job_processes, orphans), signal.SIGKILL)

        waiting_for_child = helper_processes.find_programs_waiting_for_children(job_processes)
        saving_helpers = helper_processes.find_savers(job_processes) & self._helpers.spared.keys()
        pool_workers = {
            pid for pid in self._helpers.spared if ends_awaited_pools and helper_processes.is_pool_worker(pid)
        }
        due_helpers = self._helpers.pop_pids_due_for_sigterm(
            now, job_processes, waiting_for_child, saving_helpers, pool_workers
        )
        _signal_each(due_helpers, signal.SIGTERM)
        if even_if_still_needed:
            _signal_each(self._helpers.pop_all_pids_awaiting_sigterm(), signal.SIGTERM)

        restarted = self._launchers.restarted_programs(job_processes)
        _signal_each(self._launchers.pop_pids_due_for_sigterm(now, job_processes), signal.SIGTERM)
        # If a launcher such as torchrun has restarted a program during the stop, kill that program. With SIGTERM it
        # would save its fresh state, and could overwrite the good checkpoint.
        _signal_each(processes.with_descendants(restarted, job_processes), signal.SIGKILL)

    def terminate_processes_missed_by_signal(self, job_processes: ProcessTable, forwarded_signal: int) -> None:
        """Sends SIGTERM to the processes that ignore `forwarded_signal`, or are outside the group that it was sent to.

        The other processes get no second signal, because it could interrupt them while they write a checkpoint.
        """
        for pid, process in job_processes.items():
            if process.group != self._group.leader or processes.ignores_signal(pid, forwarded_signal):
                processes.send_signal(pid, signal.SIGTERM)

    def kill(self, job_processes: ProcessTable, now: float) -> None:
        """Ends the grace period: sends SIGKILL to all processes, except those that are still removing a container."""
        # Drop the SIGTERMs that were postponed for launchers such as Podman. Podman may now be removing its container,
        # and a SIGTERM would interrupt that.
        self._launchers.spared.clear()
        cleanup_pids = self._containers.kill(job_processes, now)
        self._send_to_all(job_processes, signal.SIGKILL, excluded=cleanup_pids)

    def _send_to_all(self, job_processes: ProcessTable, signal_number: int, excluded: set[int] | None = None) -> None:
        if excluded:
            _signal_each((pid for pid in job_processes if pid not in excluded), signal_number)
        else:
            self._group.signal(signal_number)  # signalling the whole group also reaches a process that was just forked
            _signal_each(
                (pid for pid in job_processes if job_processes[pid].group != self._group.leader), signal_number
            )


def _signal_each(pids: Iterable[int], signal_number: int) -> None:
    for pid in pids:
        processes.send_signal(pid, signal_number)
