"""`StopSignals`: which process of a job gets which signal, and when. `Deadlines` says when each method is due.

A program that is stopped gets one SIGTERM and its grace, and then is gone. SIGTERM for all processes at once would
break that promise, because the processes around the program would disturb its save. So some get their signals later:

    process                  SIGTERM                                  SIGKILL                      details
    -----------------------  ---------------------------------------  ---------------------------  ------------
    any not named below      at once                                  after the grace
    helper of a program      when the program no longer needs it,     after the grace              `family`
      that handles SIGTERM     or after 2/3 of the grace
    launcher above such      2 s after its programs have exited,      after the grace              `launchers`
      a program                or when it restarts one
    `srun`'s subshell there  never                                    after the grace              `launchers`
    pixi there, unawaited    never, since it would pass it on         at once                      `launchers`
    restarted program        never                                    at once                      `launchers`
    reader of a pipe         at once; the keeper reads in its place   after the grace              `pipes`
    Podman's own process     as a launcher                            up to 10 s after the grace   `containers`
    Docker's client          at once                                  up to 10 s after the grace   `containers`
    Docker's container       from its client                          after the grace, by Docker   `containers`

Ctrl-C is not such a stop. It goes to the process group, as in a shell, and `terminate_others` takes care of the rest.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable

from ..system import processes
from ..system.processes import ProcessGroup, ProcessTable
from . import helper_processes
from .containers import JobContainers
from .launchers import LauncherKind, WaitingLaunchers, find_launchers, unawaited_pixis
from .pipes import OutputPipes


class StopSignals:
    """Sends the signals that stop one command. `found` is always the command's present processes, parents first."""

    def __init__(self, group: ProcessGroup, containers: JobContainers, pipes: OutputPipes) -> None:
        self._group, self._containers, self._pipes = group, containers, pipes
        self._helpers = helper_processes.Sparing((), {})
        self._launchers = WaitingLaunchers({}, {}, set())

    @property
    def spared(self) -> set[int]:
        """The helpers and launchers that have not got SIGTERM yet."""
        return {*self._helpers.spared, *self._launchers.waiting}

    def warn(self, found: ProcessTable, number: int, *, shell_only: bool) -> None:
        """Announces the time limit as Slurm's `--signal` does: to the first process, or to the commands of `srun`."""
        launchers = find_launchers(found)
        targets = found.keys() & {self._group.leader} if shell_only else helper_processes.steps(found)
        for target in targets:
            programs = [pid for pid in processes.trees([target], found) if pid not in launchers]
            is_handled = any(processes.expects(pid, number) for pid in programs)
            # Lightning handles only SIGTERM, unless it runs under Slurm itself. The warning would kill it unsaved.
            if is_handled or not any(map(helper_processes.can_save, programs)):
                processes.kill(target, number)

    def terminate(self, found: ProcessTable) -> None:
        """Begins the grace: sends SIGTERM to all processes, except the helpers and launchers of programs that save."""
        launchers = find_launchers(found)
        helpers = helper_processes.helpers(found, launchers)
        handling = set(filter(helper_processes.can_save, found))
        self._helpers = helper_processes.Sparing(found, helpers)
        self._launchers = WaitingLaunchers(found, launchers, savers=handling - {*helpers, *launchers})
        self._pipes.hold_open(found, writers={*handling, *self._launchers.waiting})
        self._containers.terminate()
        # The subshells of `srun` then start no further step (see `slurm/shell`).
        _send((pid for pid in launchers if launchers[pid] is LauncherKind.SRUN), signal.SIGURG)
        # In this order, no shell sees the end of pixi, and pixi does not see the end of a quick trainer.
        pixis = unawaited_pixis(found, self.spared)
        of_pixis = processes.trees(pixis, found)
        self._send_to_all(found, signal.SIGTERM, but={*self.spared, *of_pixis})
        _send(pixis, signal.SIGKILL)
        _send((pid for pid in of_pixis if pid not in self.spared), signal.SIGTERM)

    def terminate_spared(self, found: ProcessTable, now: float, *, all_helpers: bool) -> None:
        """Sends SIGTERM to the helpers and launchers whose time has come."""
        # The parent of pixi may have exited in spite of its handler, as bash does with a trap on EXIT.
        orphans = [pid for pid in self.spared & found.keys() if found[pid].parent not in found]
        _send(unawaited_pixis(found, orphans), signal.SIGKILL)
        joining = set(filter(processes.is_joining, found))
        handling = set(filter(helper_processes.can_save, self._helpers.spared))
        _send(self._helpers.take_due(now, found, joining, handling), signal.SIGTERM)
        if all_helpers:
            _send(self._helpers.take_all(), signal.SIGTERM)

        restarted = self._launchers.restarted(found)
        _send(self._launchers.take_due(now, found), signal.SIGTERM)
        # At SIGTERM, a program that has only just started could save over the checkpoint.
        _send(processes.trees(restarted, found), signal.SIGKILL)

    def terminate_others(self, found: ProcessTable, passed: int) -> None:
        """Sends SIGTERM to the processes that the signal `passed` has missed. A second one could end a checkpoint."""
        for pid, process in found.items():
            if process.group != self._group.leader or processes.ignores(pid, passed):
                processes.kill(pid, signal.SIGTERM)

    def kill(self, found: ProcessTable, now: float) -> None:
        """Ends the grace: sends SIGKILL to all processes, except those that are still removing a container."""
        self._launchers.waiting.clear()  # a SIGTERM that came due now would interrupt Podman's cleanup
        of_engines = self._containers.kill(found, now)
        self._send_to_all(found, signal.SIGKILL, but=of_engines)

    def _send_to_all(self, found: ProcessTable, number: int, but: set[int] | None = None) -> None:
        if but:
            _send((pid for pid in found if pid not in but), number)
        else:
            self._group.signal(number)  # this also reaches a process that was forked a moment ago
            _send((pid for pid in found if found[pid].group != self._group.leader), number)


def _send(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        processes.kill(pid, number)
