"""Runs the user's command as a child of the keeper, in its own process group, with job control as in a shell.

The keeper is the process that holds the job's claim. The *caller* is the process group that started the job, such as
that of `shoal exec`. A command that is alone on its terminal is put into the foreground at once. In a pipeline or a
script, other programs need the terminal too. There the command gets the terminal only when it tries to use it, and
`shoal exec` forwards the signals of keys such as Ctrl-C.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import signal
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import NoReturn

from ...protocol import claim_marks
from ..lifecycle.containers import JobContainers
from ..lifecycle.cpu_activity import CpuActivity
from ..lifecycle.pipes import OutputPipeGuard
from ..lifecycle.stop_signals import StopSignalSender
from ..model.keeper_messages import SIGNAL_EXIT_BASE, CopySuspended
from ..model.spec import CopyLaunch, JobTerms, Variables
from ..system import processes, terminal
from . import run_environment
from .short_writes import variables_for_whole_writes

# The exit codes that shells use for a command that cannot be executed, and for a command that is not found.
_EXIT_NOT_EXECUTABLE = 126
_EXIT_NOT_FOUND = 127
# The signals that suspend a background process when it tries to use the terminal.
_TERMINAL_ACCESS_SIGNALS = (signal.SIGTTIN, signal.SIGTTOU)
# getrusage(2) reports the peak resident size in bytes on macOS, and in KiB on other systems.
_RSS_UNITS_PER_MB = 1 << 20 if sys.platform == "darwin" else 1 << 10
# Seconds between two polls for orphaned processes outside Linux. There, orphans do not become children of this process,
# so their exit causes no SIGCHLD.
_ORPHAN_POLL_SECONDS = 0.2


def fork_with_default_signal_handlers() -> int:
    """Forks like `os.fork`, but gives the child the default action for each signal that this process handles.

    Otherwise an inherited handler would swallow a SIGTERM that reaches the child before it executes the command, and
    the command would run until its grace period ends. The signals are blocked until the handlers are reset.
    """
    handled = [number for number in signal.valid_signals() if callable(signal.getsignal(number))]
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, handled)
    try:
        pid = os.fork()
        if pid == 0:
            for number in handled:
                signal.signal(number, signal.SIG_DFL)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
    return pid


class RunningCommand:
    """Starts a job's command, and tracks it with all its descendants.

    `terminal_use` is a pair. Its first item is the process group that owns the terminal when the command does not. Its
    second says whether the command takes the terminal at once.

    With `expects_hangup`, the command ignores the SIGHUP that a shutdown may send.

    `arch_mismatch` is the error text if the program is built for another processor, and otherwise "".
    """

    def __init__(  # noqa: PLR0913 - two of the arguments are keyword-only
        self,
        launch: CopyLaunch,
        terms: JobTerms,
        environment: Variables,
        terminal_use: tuple[int, bool],
        *,
        expects_hangup: bool,
        arch_mismatch: str,
    ) -> None:
        """Forks a child process, which executes the command in a process group of its own."""
        self.exit_code: int | None = None
        """The exit code of the command's first process, or None until that process has exited."""
        self.peak_mb: int = 0
        """The highest peak resident size among the child processes that have been reaped."""
        self.wall_ms: int = 0
        """The run time of the command's first process. It is set when that process exits."""
        # An entered command has a label of its own, or stopping it would kill the job's container.
        label = launch.claim["claim_id"] + launch.entry_id
        self.containers: JobContainers = JobContainers(label, launch.arguments, environment)
        self.pipes: OutputPipeGuard = OutputPipeGuard()
        self._caller_group, self._wants_terminal = terminal_use
        self._has_children = True
        self._reaped_cpu_s = 0.0
        self._claim_id: str = launch.claim["claim_id"]
        self._last_process_table: processes.ProcessTable = {}
        """The result of the latest search for the command's processes."""
        self._activity: CpuActivity | None = None
        self._ignores_hangup = expects_hangup and terms.warning_signal != "SIGHUP"
        self._arch_mismatch = arch_mismatch
        self._started_at = time.monotonic()

        # Start the command. The switch kills it if this process dies.
        self._switch = processes.DeadMansSwitch()
        self._pid = fork_with_default_signal_handlers()
        if self._pid == 0:
            self._exec_in_child(launch, terms, environment)
        # The parent and the child both set the process group, because either of them may need it first.
        with contextlib.suppress(OSError):
            os.setpgid(self._pid, self._pid)
        self._group = processes.ProcessGroup(self._pid)
        self.stop_signals: StopSignalSender = StopSignalSender(self._group, self.containers, self.pipes)

    def _exec_in_child(self, launch: CopyLaunch, terms: JobTerms, environment: Variables) -> NoReturn:
        """Prepares the forked child and executes the command. On failure, prints why and exits with 126 or 127."""
        exit_code = _EXIT_NOT_EXECUTABLE
        try:
            os.setpgid(0, 0)
            self._switch.target_own_process_group()
            if self._wants_terminal:
                terminal.transfer_foreground(self._caller_group, os.getpid())
            # Python ignores these two signals, and the command would inherit that setting.
            for number in (signal.SIGPIPE, signal.SIGXFSZ):
                signal.signal(number, signal.SIG_DFL)
            # At a shutdown, systemd sends SIGHUP right after SIGTERM, which would kill a command while it saves.
            if self._ignores_hangup:
                signal.signal(signal.SIGHUP, signal.SIG_IGN)
            run_environment.apply_rlimits(terms)
            claim_marks.tag_process_with_claim(launch.socket, launch.claim["claim_id"])
            environment = {**environment, **variables_for_whole_writes(launch, environment)}
            _exec_command(self.containers.arguments, environment, self._arch_mismatch)
        except (OSError, ValueError) as error:
            # An empty program name raises ValueError.
            if isinstance(error, FileNotFoundError | ValueError):
                exit_code = _EXIT_NOT_FOUND
                reason = "command not found"
                if b" " in launch.arguments[0]:
                    reason += "; for a line of shell, write sh -c '...'"
            else:
                reason = error.strerror
            program = os.fsdecode(launch.arguments[0])
            os.write(2, os.fsencode(f"shoal: cannot run {program!r} on {launch.node_name}: {reason}\n"))
        finally:
            os._exit(exit_code)

    def find_processes(self) -> processes.ProcessTable:
        """Returns the command's processes, parents first. It omits the `docker` commands that shoal itself runs."""
        self._last_process_table = processes.command_processes(self._claim_id, self._last_process_table)
        return {
            pid: process
            for pid, process in self._last_process_table.items()
            if process.group not in self.containers.docker_calls
        }

    @property
    def poll_seconds(self) -> float:
        """The maximum number of seconds that may pass before the next call of `has_fully_exited`."""
        return math.inf if sys.platform == "linux" or self.exit_code is None else _ORPHAN_POLL_SECONDS

    def signal_group(self, signal_number: int) -> None:
        """Sends a signal to the command's process group, as a terminal does."""
        if signal_number == signal.SIGCONT and self._wants_terminal:
            terminal.transfer_foreground(self._caller_group, self._pid)
        self._group.signal(signal_number)

    def resume_processes(self) -> None:
        """Sends SIGCONT to all of the command's processes, because a suspended process would not act on SIGTERM."""
        self.signal_group(signal.SIGCONT)
        for pid, process in self.find_processes().items():
            if process.group != self._pid:
                processes.send_signal(pid, signal.SIGCONT)

    def idle_seconds(self) -> float:
        """Returns the seconds since the command last used significant CPU time. Each call takes one sample."""
        now = time.monotonic()
        cpu_s = sum(process.cpu_s for process in self.find_processes().values())
        cpu_s += self.containers.cpu_seconds()
        self._activity = self._activity or CpuActivity(now, cpu_s)
        return self._activity.update_idle_time(now, cpu_s)

    def mean_cpus(self, living_pids: Iterable[int]) -> float:
        """Returns how many CPUs the command has used on average, counting those processes that are named or reaped."""
        cpu_s = self._reaped_cpu_s + sum(map(processes.cpu_seconds_with_reaped_children, living_pids))
        return round(cpu_s / (time.monotonic() - self._started_at), 2)

    def reap_children(self) -> Iterator[CopySuspended]:
        """Reaps the child processes that have exited, without blocking, and records the command's exit code.

        Yields a message if the command was suspended, as by Ctrl-Z, and the program that started it must suspend too.
        """
        while self._has_children or self.containers.docker_calls:
            try:
                pid, status, usage = os.wait4(-1, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:
                self._has_children = False
                return
            if pid == 0:  # no further child has exited or been suspended
                return
            if pid in self.containers.docker_calls:
                if not os.WIFSTOPPED(status):
                    del self.containers.docker_calls[pid]
                continue
            # The command starts as a fork of this process, so its measured peak is never below this process's size.
            self.peak_mb = max(self.peak_mb, usage.ru_maxrss // _RSS_UNITS_PER_MB)
            if not os.WIFSTOPPED(status):
                self._reaped_cpu_s += usage.ru_utime + usage.ru_stime
            if pid == self._pid and os.WIFSTOPPED(status):
                yield from self._handle_suspension(signal.Signals(os.WSTOPSIG(status)))
            elif pid == self._pid:
                self._record_exit(status)

    def _record_exit(self, wait_status: int) -> None:
        """Records the exit of the command's first process, and gives the terminal back to its previous owner."""
        code = os.waitstatus_to_exitcode(wait_status)
        # A negative code means death by a signal. Report it as shells do: 128 plus the signal's number.
        self.exit_code = code if code >= 0 else SIGNAL_EXIT_BASE - code
        self.wall_ms = int((time.monotonic() - self._started_at) * 1000)
        terminal.transfer_foreground(self._pid, self._caller_group)
        self.containers.handle_command_exit(self.exit_code)

    def _handle_suspension(self, stop_signal: signal.Signals) -> Iterator[CopySuspended]:
        """Reacts to a signal that has suspended the command, as a shell would.

        If the command only tried to use the terminal, and the job is in the foreground, the command gets the terminal
        and continues. Otherwise this normally yields a message that tells `shoal exec` to suspend itself too.
        """
        if stop_signal in _TERMINAL_ACCESS_SIGNALS:
            self._wants_terminal = True
            if terminal.foreground_group() in (self._caller_group, self._pid):
                self.signal_group(signal.SIGCONT)
                return
        had_terminal = terminal.transfer_foreground(self._pid, self._caller_group)
        # If someone sent SIGSTOP to a command that did not have the terminal, do not suspend `shoal exec`. The sender
        # will later resume only the command, so `shoal exec` would stay suspended.
        if had_terminal or stop_signal != signal.SIGSTOP:
            name = "SIGTSTP" if had_terminal else stop_signal.name
            yield CopySuspended(name=name, whole_job=had_terminal or stop_signal in _TERMINAL_ACCESS_SIGNALS)

    def has_fully_exited(self) -> bool:
        """Returns True if all of the command's processes have exited, and so have shoal's own `docker` commands."""
        may_have_orphans = self._has_children or sys.platform != "linux"
        if self.exit_code is None or self.containers.docker_calls or (may_have_orphans and self.find_processes()):
            return False
        if self._group.signal(0):
            return False
        self._switch.disarm()
        return True


def _exec_command(arguments: Sequence[bytes], environment: Variables, arch_mismatch: str) -> None:
    """Replaces this process with the command, as a shell would. Raises OSError if the command cannot be executed.

    `arch_mismatch` is the error text if the program is built for another processor, and otherwise "".
    """
    wrong_architecture = OSError(errno.ENOEXEC, f"{os.strerror(errno.ENOEXEC)}: {arch_mismatch}")
    # If the command gives a path, that file is known not to run here. If it gives only a name, try anyway, because a
    # later directory of PATH may have a compatible program.
    if arch_mismatch and b"/" in arguments[0]:
        raise wrong_architecture
    try:
        os.execvpe(arguments[0], list(arguments), environment)  # noqa: S606 - the user's own command
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
        if arch_mismatch:
            raise wrong_architecture from None
        # Treat the file as a script without a `#!` line, and run it with sh, as shells and execvp(3) do.
        os.execve("/bin/sh", [b"sh", b"-c", b'"$@"', b"sh", *arguments], environment)  # noqa: S606
