"""The user's command as a child of the keeper, in a process group of its own, with a shell's job control.

A command that is alone on its terminal is put into the foreground at once. In a pipeline or a script, other programs
need the terminal too. There the command gets it only when it tries to use it, and exec passes the keys' signals on.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from typing import NoReturn

from ...protocol import claim_marks
from ..lifecycle.containers import JobContainers
from ..lifecycle.cpu_activity import CpuActivity
from ..lifecycle.pipes import OutputPipeGuard
from ..lifecycle.stop_signals import StopSignals
from ..model.keeper_messages import SIGNAL_EXIT_BASE, CopySuspended
from ..model.spec import CopyLaunch, JobTerms, Variables
from ..system import processes, terminal
from . import run_environment

# The exit codes of shells for a command that cannot be executed, or is not found.
_NOT_EXECUTABLE, _NOT_FOUND = 126, 127
_TERMINAL_ACCESS_SIGNALS = (signal.SIGTTIN, signal.SIGTTOU)
# getrusage(2) counts bytes on macOS, and KiB elsewhere.
_RSS_PER_MB = 1 << 20 if sys.platform == "darwin" else 1 << 10
# Seconds between two looks for orphans outside Linux. They are no children there, so no signal tells their end.
_ORPHAN_POLL_SECONDS = 0.2


def fork_without_handlers() -> int:
    """Forks like `os.fork`, but gives the child the default action for each signal that this process handles.

    Otherwise an inherited handler would swallow a SIGTERM that reaches the child before it executes the command, and
    the command would run until its grace period ends. The signals are blocked until the handlers are reset.
    """
    handled = [number for number in signal.valid_signals() if callable(signal.getsignal(number))]
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, handled)
    try:
        pid = os.fork()
        if pid == 0:
            for number in handled:
                signal.signal(number, signal.SIG_DFL)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return pid


class RunningCommand:
    """A started command with all its descendants. `exit_code`: the exit code of its first process, once that has ended.

    `terminal_use`: the process group that has the terminal when the command does not, and whether to take it at once.
    `expects_hangup`: as for `KeeperHooks`. `arch_mismatch`: the result of `executables.architecture_mismatch`.
    """

    def __init__(  # noqa: PLR0913 - two are keywords
        self,
        launch: CopyLaunch,
        terms: JobTerms,
        environment: Variables,
        terminal_use: tuple[int, bool],
        *,
        expects_hangup: bool,
        arch_mismatch: str,
    ) -> None:
        self.exit_code: int | None = None
        self.peak_mb: int = 0
        self.wall_ms: int = 0
        self.containers: JobContainers = JobContainers(launch.claim["claim_id"], launch.arguments, environment)
        self.pipes: OutputPipeGuard = OutputPipeGuard()
        self._caller, self._wants_terminal = terminal_use
        self._has_children = True
        self._claim_id: str = launch.claim["claim_id"]
        self._seen: processes.ProcessTable = {}
        self._activity: CpuActivity | None = None
        self._ignores_hangup = expects_hangup and terms.warning_signal != "SIGHUP"
        self._arch_mismatch = arch_mismatch
        self._started = time.monotonic()
        switch = processes.DeadMansSwitch()
        self._pid = fork_without_handlers()
        if self._pid == 0:
            self._exec_in_child(launch, terms, environment, switch)
        with contextlib.suppress(OSError):  # both sides set the group, because either may need it first
            os.setpgid(self._pid, self._pid)
        self._group = processes.ProcessGroup(self._pid)
        self.stop_signals: StopSignals = StopSignals(self._group, self.containers, self.pipes)

    def _exec_in_child(
        self, launch: CopyLaunch, terms: JobTerms, environment: Variables, switch: processes.DeadMansSwitch
    ) -> NoReturn:
        code = _NOT_EXECUTABLE
        try:
            os.setpgid(0, 0)
            switch.arm_for_own_group()
            if self._wants_terminal:
                terminal.transfer_foreground(self._caller, os.getpid())
            for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and a program would inherit that
                signal.signal(number, signal.SIG_DFL)
            if self._ignores_hangup:  # at a shutdown, systemd sends it right after SIGTERM, which would end a save
                signal.signal(signal.SIGHUP, signal.SIG_IGN)
            run_environment.apply_rlimits(terms)
            claim_marks.mark_this_process(launch.socket, launch.claim["claim_id"])
            _exec_command(self.containers.arguments, environment, self._arch_mismatch)
        except (OSError, ValueError) as error:
            if isinstance(error, FileNotFoundError | ValueError):  # ValueError: an empty name
                code, why = _NOT_FOUND, "command not found"
            else:
                why = error.strerror
            os.write(
                2, os.fsencode(f"shoal: cannot run {os.fsdecode(launch.arguments[0])!r} on {launch.node_name}: {why}\n")
            )
        finally:
            os._exit(code)

    def find_processes(self) -> processes.ProcessTable:
        """Returns the command's processes, parents first. The keeper's own calls of `docker` are not among them."""
        self._seen = processes.command_processes(self._claim_id, self._seen)
        return {
            pid: process for pid, process in self._seen.items() if process.group not in self.containers.docker_calls
        }

    @property
    def poll_seconds(self) -> float:
        """The longest time for which the keeper may sleep before it asks `has_fully_exited` again."""
        return math.inf if sys.platform == "linux" or self.exit_code is None else _ORPHAN_POLL_SECONDS

    def signal_group(self, number: int) -> None:
        """Sends a signal to the command's process group, as a terminal does."""
        if number == signal.SIGCONT and self._wants_terminal:
            terminal.transfer_foreground(self._caller, self._pid)
        self._group.signal(number)

    def resume_processes(self) -> None:
        """Sends SIGCONT to all processes, because a suspended process would not act on its SIGTERM."""
        self.signal_group(signal.SIGCONT)
        for pid, process in self.find_processes().items():
            if process.group != self._pid:
                processes.send_signal(pid, signal.SIGCONT)

    def idle_seconds(self) -> float:
        """Returns for how long no process has computed, as far as the calls of this method have seen."""
        now, cpu_s = time.monotonic(), sum(process.cpu_s for process in self.find_processes().values())
        cpu_s += self.containers.cpu_seconds()
        self._activity = self._activity or CpuActivity(now, cpu_s)
        return self._activity.update_idle_time(now, cpu_s)

    def reap_children(self) -> Iterator[CopySuspended]:
        """Collects the children that have ended. Yields a message if the caller must stop with the command."""
        while self._has_children or self.containers.docker_calls:
            try:
                pid, status, usage = os.wait4(-1, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:
                self._has_children = False
                return
            if pid == 0:
                return
            if pid in self.containers.docker_calls:
                if not os.WIFSTOPPED(status):
                    del self.containers.docker_calls[pid]
                continue
            # The command begins as a copy of its keeper, so no peak is below the size of this process.
            self.peak_mb = max(self.peak_mb, usage.ru_maxrss // _RSS_PER_MB)
            if pid == self._pid and os.WIFSTOPPED(status):
                yield from self._handle_suspension(signal.Signals(os.WSTOPSIG(status)))
            elif pid == self._pid:
                code = os.waitstatus_to_exitcode(status)
                self.exit_code = code if code >= 0 else SIGNAL_EXIT_BASE - code
                self.wall_ms = int((time.monotonic() - self._started) * 1000)
                terminal.transfer_foreground(self._pid, self._caller)
                self.containers.handle_command_exit(self.exit_code)

    def _handle_suspension(self, number: signal.Signals) -> Iterator[CopySuspended]:
        if number in _TERMINAL_ACCESS_SIGNALS:
            self._wants_terminal = True
            if terminal.foreground_group() in (self._caller, self._pid):
                self.signal_group(signal.SIGCONT)
                return
        had_terminal = terminal.transfer_foreground(self._pid, self._caller)
        # Whoever sends SIGSTOP to a command in the background will continue that command, and not the caller.
        if had_terminal or number != signal.SIGSTOP:
            name = "SIGTSTP" if had_terminal else number.name
            yield CopySuspended(name=name, whole_job=had_terminal or number in _TERMINAL_ACCESS_SIGNALS)

    def has_fully_exited(self) -> bool:
        """Returns True if no process of the command is left, and no call of `docker`."""
        may_have_orphans = self._has_children or sys.platform != "linux"
        if self.exit_code is None or self.containers.docker_calls or (may_have_orphans and self.find_processes()):
            return False
        return not self._group.signal(0)


def _exec_command(arguments: Sequence[bytes], environment: Variables, arch_mismatch: str) -> None:
    refusal = OSError(errno.ENOEXEC, f"{os.strerror(errno.ENOEXEC)}: {arch_mismatch}")
    if (
        arch_mismatch and b"/" in arguments[0]
    ):  # for a bare name, a later directory of PATH may have a program that runs
        raise refusal
    try:
        os.execvpe(arguments[0], list(arguments), environment)  # noqa: S606 - the user's own command
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
        if arch_mismatch:
            raise refusal from None
        # A script without `#!`, which shells and execvp(3) give to sh.
        os.execve("/bin/sh", [b"sh", b"-c", b'"$@"', b"sh", *arguments], environment)  # noqa: S606
