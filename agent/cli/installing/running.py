"""The side of the command: runs an installed line under its unit, waits for the agent, and ends the line's trial."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from ...client.client import Client
from ...errors import NoMatch, Refused, ShoalError, Unreachable
from ...jobs.job import JobTerms, as_bytes, at_login
from ...jobs.messages import SIGNALLED
from ...jobs.surroundings import set_limits
from .. import output
from .line import InstalledLine, LineStack
from .progress import CopiedStream, ProgressSender
from .unit import UserUnit

# Seconds for which a command outside a unit waits for an agent, which may be starting too.
_AGENT_SECONDS = 15.0
_POLL_SECONDS = 0.25


class UnitRun:
    """One run of an installed `line`. Its command gets it as the option `unit_run`."""

    def __init__(self, unit: UserUnit, line: InstalledLine) -> None:
        self._unit = unit
        self.line: InstalledLine = line
        self.progress: ProgressSender = ProgressSender(line.token)
        self.failure_is_final: bool = self.progress.was_heard
        """At a boot, a line on trial may fail only because its files or nodes are not there yet."""
        self.has_stored_socket: bool = os.environ.get("LISTEN_PID") == str(os.getpid())
        """sd_listen_fds(3). It is read here, before the line's variables replace those of systemd."""

    def prove(self) -> None:
        """Ends the trial, and drops the earlier lines."""
        try:
            if stack := self._on_trial():
                self._unit.store(stack.proven())
        except (OSError, ShoalError) as error:  # a full disk must not end what serves; the next start tries again
            output.warn(f"cannot record that this command works: {error}")

    def has_earlier_line(self) -> bool:
        """Returns True if `fail` would return to an earlier line."""
        stack = self._on_trial()
        return stack is not None and len(stack.lines) > 1

    def fail(self, code: int) -> None:
        """Gives up a line on trial. systemd then starts the earlier one."""
        stack = self._on_trial() if self.failure_is_final else None
        if stack is not None and len(stack.lines) > 1:
            self._unit.store(stack.popped())
            # Scripts look for the end of this message.
            text = f"rolling back to the previous command: {self._unit.name} returns to its earlier line"
            print(f"shoal: {text}", file=sys.stderr)
        elif stack is not None:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            self._unit.stop(waits=False)
            self._unit.remove()
            print(f"shoal: {self._unit.name} is uninstalled, because it never became ready", file=sys.stderr)
        self.progress.end(code)

    def _on_trial(self) -> LineStack | None:
        """Returns None also if a later `--install` has just replaced this line."""
        stack = self._unit.read()
        return stack if stack.current and stack.current.token == self.line.token and stack.current.is_trial else None


def run_installed(folder: str, main: Callable[[Sequence[str], Mapping[str, object]], int]) -> int:
    """Runs the current line of a unit through `main`, in the surroundings in which it was typed."""
    unit = UserUnit(Path(folder))
    if (line := unit.read().current) is None:
        raise NoMatch(f"no service is installed in {folder}")
    unit.note_version()
    run = UnitRun(unit, line)
    sys.stdout = CopiedStream(sys.stdout, run.progress, is_error=False)
    sys.stderr = CopiedStream(sys.stderr, run.progress, is_error=True)
    if run.progress.was_heard and set(line.groups) - {os.getgid(), *os.getgroups()}:
        restart = f"sudo systemctl restart user@{os.getuid()}"
        output.warn(
            f"your systemd lacks some of your groups, such as new ones; it gets them at a reboot, or by {restart}"
        )
    try:
        _enter(line)
    except OSError as error:
        code = output.report(
            Refused(f"cannot enter {line.directory}, where the command was installed: {error.strerror}")
        )
    else:
        code = main(line.words, {"install": False, "unit_run": run})  # these are the very words that were typed
    if 0 < code < SIGNALLED:
        run.fail(code)
    return code if unit.is_installed else 0  # systemd would list a removed unit as failed


def _enter(line: InstalledLine) -> None:
    variables = at_login(as_bytes(line.variables), os.environb)
    os.environb.clear()
    os.environb.update(variables)
    time.tzset()
    set_limits(JobTerms(limits=line.limits))
    if line.umask is not None:
        os.umask(line.umask)
    os.chdir(line.directory)


def serves(run: UnitRun | None) -> None:
    """Says that this command does its work, so that its line is kept and `--install` exits. Any thread may call it."""
    if run is not None:
        run.prove()
        run.progress.end(0)


def await_agent(socket_path: str | None, run: UnitRun | None = None) -> None:
    """Returns when the agent answers. Outside a unit, it raises Unreachable after some seconds.

    A user's unit cannot be ordered after a unit of the system, such as the agent's.
    """
    until, has_told = time.monotonic() + _AGENT_SECONDS, False
    while True:
        try:
            with Client(socket_path or None, timeout=_AGENT_SECONDS) as shoal:  # anew: the default socket may change
                shoal.hello()
        except Unreachable as error:
            if run is None and time.monotonic() >= until:
                raise
            if not has_told:
                print(f"shoal: waiting for the agent: {output.escaped(error.message)}", file=sys.stderr, flush=True)
            has_told = True
            time.sleep(_POLL_SECONDS)
        else:
            return
