"""Runs a command inside a running job, for `shoal exec --job`.

This loop takes the place of a keeper's, and speaks the same protocol with its parent. It holds no claim. Instead it
stays connected to the job's own keeper (`job_socket`), and stops its command when that connection ends. The promise is
that no process of an entered command is left when the job's keeper reports the job's end.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import time
from collections.abc import Iterator

from ...errors import NoPermission, Refused, ShoalError, TryAgain
from ...protocol.keeper_socket import keeper_address, peer_uid
from ..claiming.agent_client import JobClient
from ..lifecycle.deadlines import CommandDeadlines, KeeperStep
from ..model.keeper_messages import (
    CANCELLED,
    SIGNAL_EXIT_BASE,
    CopyEnded,
    CopyReady,
    ForwardSignal,
    StartCommandRequest,
    StopCommandRequest,
    exit_report_for_error,
)
from ..model.plain import JobMessage
from ..model.spec import CopyLaunch, JobTerms, Variables
from ..system import events, processes
from ..system.events import EventQueue, start_daemon_thread
from . import run_environment
from .command import RunningCommand
from .job_socket import ENTERED_GRACE_SECONDS, EnterJob, JobSetting
from .process import KeeperHooks

# The variables that come from the user's terminal, and not from the job, which may have been submitted from another.
_TERMINAL_VARIABLES = (b"TERM", b"COLORTERM")
# Timeout in seconds for the greeting of the job's keeper, and for a response of the agent.
_TIMEOUT_SECONDS = 10.0


class EnteringLoop:
    """Starts one command with the directory and variables of a running job, and stops it when that job ends."""

    def __init__(
        self, launch: CopyLaunch, _terms: JobTerms, inherited: Variables, hooks: KeeperHooks, report_fd: int
    ) -> None:
        self._launch = launch
        self._inherited = inherited
        self._hooks = hooks
        self._report_fd = report_fd
        self._inbox = EventQueue()
        self._deadlines = CommandDeadlines(JobTerms(grace_s=ENTERED_GRACE_SECONDS), time.monotonic(), is_detached=False)
        self._command: RunningCommand | None = None

    def run(self, request_fd: int) -> None:
        """Enters the job, handles events until the command's last process exits, and reports the result."""
        if self._is_another_machine():
            wrong_machine = TryAgain(f"ssh to {self._launch.node_name} leads to another machine")
            events.send_message(self._report_fd, exit_report_for_error(wrong_machine).replace(is_elsewhere=True))
            return
        with socket.socket(socket.AF_UNIX) as connection:
            from_keeper = events.read_messages(connection.fileno())
            self._setting = self._ask_to_enter(connection, from_keeper)
            self._launch = self._launch.replace(directory=self._setting.directory)
            run_environment.enter_job_environment(self._launch, JobTerms(umask=self._setting.terms.umask))
            self._terminal_use = self._hooks.set_up_process()

            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            processes.become_subreaper()
            with self._inbox.capture_signals((*events.TERMINATING_SIGNALS, "SIGCHLD")):
                start_daemon_thread(lambda: self._post_until_end(events.read_messages(request_fd), cause=""))
                start_daemon_thread(lambda: self._post_until_end(from_keeper, cause=CANCELLED))
                events.send_message(self._report_fd, CopyReady())
                while not self._handle_next_event_or_deadline():
                    pass
            events.send_message(self._report_fd, self._build_exit_report())

    def _is_another_machine(self) -> bool:
        # A job can be entered while its agent is down, so an error proves nothing.
        with contextlib.suppress(ShoalError), JobClient(self._launch.socket, _TIMEOUT_SECONDS) as agent:
            return agent.hello()["node_id"] != self._launch.claim["node"]
        return False

    def _ask_to_enter(self, connection: socket.socket, from_keeper: Iterator[JobMessage]) -> JobSetting:
        node, claim = self._launch.node_name, self._launch.claim
        try:
            connection.connect(keeper_address(claim["node"], claim["fence"]))
        except OSError:
            raise Refused(
                f"the job cannot be entered on {node}",
                hint="it has ended, was started by shoal 0.19.0, or does not run on Linux",
            ) from None
        if peer_uid(connection) != os.getuid():
            raise NoPermission(f"on {node}, the job runs as another user than you")
        if not select.select([connection], [], [], _TIMEOUT_SECONDS)[0]:
            raise TryAgain(f"the job's keeper on {node} does not answer")
        events.send_message(connection.fileno(), EnterJob())
        for message in from_keeper:
            if isinstance(message, JobSetting):
                return message
        raise Refused(f"the job is ending on {node}")

    def _post_until_end(self, messages: Iterator[JobMessage], cause: str) -> None:
        """Passes the messages to the main loop. When their sender is gone, has the command stopped with `cause`."""
        for message in messages:
            self._inbox.post(self, message)
        self._inbox.post(self, StopCommandRequest(cause=cause))

    def _handle_next_event_or_deadline(self) -> bool:
        """Waits for one event or deadline, and performs the steps that are due. Returns True once all is over."""
        deadlines = self._deadlines
        _, message = self._inbox.next_event(deadlines.next_step_at() - time.monotonic())
        self._handle_message(message)
        if (command := self._command) is None:
            return KeeperStep.FINISH in deadlines.take_due_steps(time.monotonic())

        for suspension in command.reap_children():
            events.send_message(self._report_fd, suspension)
        if command.exit_code is not None:
            deadlines.record_exit(time.monotonic(), command.exit_code)
        if command.has_fully_exited():
            deadlines.record_all_exited(time.monotonic())

        steps = deadlines.take_due_steps(time.monotonic())
        if KeeperStep.TERMINATE in steps or KeeperStep.TERMINATE_OTHERS in steps:
            # An interactive shell ignores SIGTERM, but exits when its terminal hangs up.
            for pid in command.find_processes():
                processes.send_signal(pid, signal.SIGHUP if os.isatty(0) else signal.SIGTERM)
            command.resume_processes()
        if KeeperStep.KILL in steps:
            command.stop_signals.kill(command.find_processes(), time.monotonic())
        return KeeperStep.FINISH in steps

    def _handle_message(self, message: JobMessage | None) -> None:
        match message:
            case StartCommandRequest() if not self._deadlines.has_stop_begun and self._command is None:
                self._start_command()
            case ForwardSignal(name=name) if name != "SIGCHLD" and self._command is not None:
                self._command.signal_group(signal.Signals[name])
            case StopCommandRequest():
                self._deadlines.begin_stop(time.monotonic(), message.cause)
            case _:
                pass

    def _start_command(self) -> None:
        of_terminal = {name: self._inherited[name] for name in _TERMINAL_VARIABLES if name in self._inherited}
        environment = {**self._setting.variables, **of_terminal}
        self._command = RunningCommand(
            self._launch, self._setting.terms, environment, self._terminal_use, expects_hangup=False, arch_mismatch=""
        )
        self._deadlines.record_start(time.monotonic())

    def _build_exit_report(self) -> CopyEnded:
        exit_code = (self._command and self._command.exit_code) or 0
        if self._deadlines.cause:
            return CopyEnded(code=exit_code or SIGNAL_EXIT_BASE + signal.SIGTERM, cause=self._deadlines.cause)
        return CopyEnded(code=exit_code)
