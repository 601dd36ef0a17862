"""Runs one copy of a foreground job on another node: starts ssh, and talks to the relay process at its other end."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import subprocess
import threading
import time
from functools import partial
from typing import TYPE_CHECKING

from ...errors import ShoalError, Unreachable
from .. import RELAY_FLAG
from ..keeper.started_script import with_started_script
from ..model.keeper_messages import (
    CopyEnded,
    ForwardSignal,
    LinkPing,
    LinkPong,
    StartCommandRequest,
    exit_report_for_error,
)
from ..model.plain import JobMessage
from ..model.spec import ClaimRow, CopyLaunch, JobSpec, without_login_variables
from ..system import events, ssh, terminal
from ..system.events import EventQueue, start_daemon_thread
from .link import HEARTBEATS_PER_LEASE, CallerSuspended, RelayRequest, SshLink, WindowSize
from .local_copy import STANDARD_STREAMS, JobStreams

if TYPE_CHECKING:
    from ..sending.home_side import Fetch
    from .copy_files import CopyFiles

# Timeout for an ssh login during which the user may have to type a password.
_TYPING_SECONDS = 120.0
# Seconds to wait for ssh to exit by itself, or for the last data to pass through its connection.
_EXIT_SECONDS = 1.0
# While `shoal exec` runs as a background job of the shell, it checks this often whether it is in the foreground again.
_BACKGROUND_SECONDS = 0.2


class RemoteCopy:
    """A copy of a job on another node, reached by ssh. It posts the remote keeper's reports to the queue `inbox`.

    The command's standard streams are connected to `streams`. The command may take the terminal only if the job has no
    other copies (`is_only_copy`). A job with `--send` has a relay on this node too, which needs no ssh.
    """

    def __init__(  # noqa: PLR0913 - all of a copy
        self,
        spec: JobSpec,
        launch: CopyLaunch,
        claim: ClaimRow,
        inbox: EventQueue,
        *,
        streams: JobStreams,
        is_only_copy: bool,
    ) -> None:
        """Decides how the remote command uses the local terminal and streams, and starts the ssh login in a thread."""
        self._spec = spec
        self._launch = launch
        self._claim = claim
        self._inbox = inbox
        self._streams = streams
        self._is_only_copy = is_only_copy
        self._is_local = claim["node_id"] == claim["holder"]
        if not self._is_local:
            ssh.client_command(spec.variables)  # If ssh is unusable, raise now and not in a background thread.
        self._files: CopyFiles | None = None

        may_use_terminal = is_only_copy and streams == STANDARD_STREAMS
        self._may_prompt = may_use_terminal and terminal.foreground_group() == os.getpgrp()
        self._raw_mode = terminal.RawMode() if may_use_terminal and terminal.is_interactive() else None
        # If stdout and stderr are the same file here, they share one stream, which keeps their output in order.
        stderr_stream = 1 if os.path.sameopenfile(streams.output, streams.errors) else 2
        self._routes = [0, 1, stderr_stream]

        # The state of the connection, which several threads share.
        self._lock = threading.Lock()
        self._login = ssh.NodeLogin(may_prompt=self._may_prompt, on_stderr=self._print_ssh_error)
        self._link: SshLink | None = None
        self._output_threads: list[threading.Thread] = []
        self._output_error: ShoalError | None = None
        self._has_started = False
        self._has_ended = False
        self._is_closed = False
        self._unanswered_pings = 0
        start_daemon_thread(self._run_connection)
        start_daemon_thread(self._enforce_login_timeout)

    def _run_connection(self) -> None:
        try:
            reason = self._connect_and_serve()
        except OSError as error:
            reason = f"{error.strerror}"
        except (ShoalError, MemoryError) as error:
            reason = str(error) or "this process has no memory left"
        self._abort_connection(reason)

    def _connect_and_serve(self) -> str:
        """Logs in to the node, and serves the connection until it ends. Returns the reason why it ended."""
        caller = ssh.SshEnvironment(variables=self._spec.variables, directory=self._spec.directory)
        hosts = [None] if self._is_local else ssh.candidate_hosts(self._claim)
        python = self._claim["launch"]["python"]
        for connection, first in self._login.connect_to_hosts(caller, hosts, RELAY_FLAG, python):
            if self._send_job_and_receive_reports(connection, first):
                return "the ssh connection has ended"
        return self._login.failure_reason

    def _print_ssh_error(self, line: bytes) -> None:
        events.write_all(self._streams.errors, line)

    def _enforce_login_timeout(self) -> None:
        limit = _TYPING_SECONDS if self._may_prompt else ssh.LOGIN_TIMEOUT_SECONDS
        time.sleep(limit)
        if self._link is None:
            self._abort_connection(f"the login took more than {limit:.0f} s")

    def _send_job_and_receive_reports(self, connection: ssh.SshProcess, first: bytes) -> bool:
        """Sends the job to the relay, and then receives the relay's messages until the connection ends.

        `first` has the bytes that were already read. Returns False if ssh has reached the wrong machine.
        """
        link = self._link = SshLink(connection.write_fd)
        output_streams = sorted({*self._routes} - {0})
        terminals = [stream for stream in output_streams if os.isatty(self._streams.output_descriptor(stream))]
        if self._raw_mode:
            terminals.append(0)
        request = RelayRequest(
            job=self._launch,
            terms=self._spec.terms,
            variables=without_login_variables(self._spec.variables),
            routes=self._routes,
            terminals=terminals,
            size=terminal.window_size(),
            patience_s=self._claim["ttl_s"],
        )
        link.send(self._with_files_or_script_check(request, link))
        start_daemon_thread(lambda: self._send_heartbeats(link))
        start_daemon_thread(lambda: self._watch_ssh_exit(connection, link))

        for message in link.demultiplex(events.read_messages(connection.read_fd, first)):
            self._unanswered_pings = 0
            is_wrong_machine = isinstance(message, CopyEnded) and message.is_elsewhere
            if is_wrong_machine:
                self._link = None
                link.close()
                break
            if not isinstance(message, LinkPong):
                (self._post_to_inbox if self._files is None else self._files.handle)(message)
        events.close_descriptors(connection.read_fd)
        return self._link is link

    def _with_files_or_script_check(self, request: RelayRequest, link: SshLink) -> RelayRequest:
        spec = self._spec
        if spec.files is None:  # The script is read only now, because the user may have edited it during a wait.
            return request.replace(terms=with_started_script(spec.terms, spec.arguments, spec.directory))
        from .copy_files import CopyFiles

        key = os.urandom(5).hex()
        self._files = CopyFiles(spec.files, key, self._launch.node_name, link.send, self._post_to_inbox)
        return request.replace(files=spec.files, folder_key=key)

    @property
    def fetch(self) -> Fetch | None:
        """The fetch of this copy's results, once it has begun."""
        return self._files and self._files.fetch

    def _send_heartbeats(self, link: SshLink) -> None:
        """Pings the remote node regularly, and aborts the connection if no reply comes within the claim's time to live.

        It counts unanswered pings instead of reading a clock, because this process may have been suspended meanwhile.
        """
        while self._unanswered_pings < HEARTBEATS_PER_LEASE and not self._is_closed and self._link is link:
            self._unanswered_pings += 1
            link.send(LinkPing())
            time.sleep(self._claim["ttl_s"] / HEARTBEATS_PER_LEASE)
        if self._link is link:
            self._abort_connection(f"no answer for {self._claim['ttl_s']:g} s")

    def _watch_ssh_exit(self, connection: ssh.SshProcess, link: SshLink) -> None:
        """Aborts the connection when ssh exits.

        Its pipes may stay open after that, if a child of ssh has inherited them.
        """
        connection.process.wait()
        time.sleep(_EXIT_SECONDS)
        if self._link is link:
            self._abort_connection("the ssh connection has ended")

    def _post_to_inbox(self, message: JobMessage) -> None:
        """Passes a message from the remote node to the job's main loop, unless the command has already ended."""
        with self._lock:
            if not self._has_ended:
                self._has_ended = isinstance(message, CopyEnded)
                self._inbox.post(self, message)

    def _abort_connection(self, reason: str) -> None:
        """Closes the connection, and reports the copy as failed unless its exit has already been reported."""
        self._login.stop()
        node = self._launch.node_name
        if self._files is not None:
            self._files.close(reason)
            reason += f"; its output stays in {node}:{self._files.folder}" * self._has_started
        if self._has_started:
            end = exit_report_for_error(Unreachable(f"lost the connection to {node}, which ends the command: {reason}"))
        else:  # Nothing has run yet, so the job may skip this node and try another.
            end = exit_report_for_error(Unreachable(f"cannot start the command on {node} by ssh: {reason}"), skip=True)
        if self.fetch is None:
            self._post_to_inbox(end)
        if self._link is not None:
            self._link.close()

    def _write_output(self, link: SshLink, stream: int) -> None:
        try:
            descriptor = self._streams.output_descriptor(stream)
            if not link.receive_stream(stream, descriptor, is_shared=not self._is_only_copy):
                self._output_error = Unreachable(
                    f"lost the connection to {self._launch.node_name}; the output is incomplete"
                )
        except BrokenPipeError:
            pass  # The remote command gets SIGPIPE, as a local command would.
        except OSError as error:
            self._output_error = ShoalError(f"cannot write the command's output: {error.strerror}")

    def _read_input(self) -> bytes:
        """Reads a chunk of stdin. While this is a background job of the shell, waits until it is in the foreground.

        Reading the terminal would otherwise suspend the whole job, although the command may never need input.
        """
        # With SIGTTIN blocked, a read in the background fails with EIO instead of suspending the process.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTIN])
        while self._streams.input is not None:
            try:
                return events.read_chunk(self._streams.input)
            except OSError as error:
                if error.errno != errno.EIO or not terminal.is_in_background():
                    raise
            while terminal.is_in_background():
                time.sleep(_BACKGROUND_SECONDS)
            self._enter_raw_mode_and_send_window_size()
        return b""

    def _enter_raw_mode_and_send_window_size(self) -> None:
        """Switches the user's terminal to raw mode if the job is interactive, and sends its size to the relay."""
        if self._raw_mode is not None and not self._is_closed:
            self._raw_mode.enable()
        if self._link is not None:
            self._link.send(WindowSize(size=terminal.window_size()))

    def send(self, message: JobMessage) -> None:
        """Sends a control message, such as a start request or a signal, to the remote node.

        Some messages also need a local step: starting to forward the standard streams, or changing the terminal's mode.
        """
        link = self._link
        if link is None:
            self._abort_connection("it was not needed any more")
            return
        if self.fetch is not None and isinstance(message, ForwardSignal) and message.name in events.TERMINATING_SIGNALS:
            self._abort_connection(f"it was interrupted by {message.name}")
        elif isinstance(message, StartCommandRequest):
            # The command is about to start, so begin to forward its standard streams.
            self._output_threads = [
                start_daemon_thread(partial(self._write_output, link, stream)) for stream in {*self._routes} - {0}
            ]
            self._enter_raw_mode_and_send_window_size()
            start_daemon_thread(lambda: link.send_stream(0, self._read_input))
            self._has_started = True
        elif isinstance(message, ForwardSignal) and message.name in ("SIGCONT", "SIGWINCH"):
            # This process has been resumed, or the terminal has been resized.
            link.send(CallerSuspended(is_suspended=False))
            self._enter_raw_mode_and_send_window_size()
            if message.name == "SIGWINCH" and self._raw_mode is not None:
                return  # The remote pseudo-terminal sends SIGWINCH to the command by itself.
        elif isinstance(message, CallerSuspended):
            # This process is about to be suspended. Restore the terminal, and wait until the message has been sent.
            if self._raw_mode is not None:
                self._raw_mode.restore()
            link.send(message)
            link.flush(_EXIT_SECONDS)
            return
        link.send(message)

    def close(self) -> None:
        """Waits for the rest of the output, and ends ssh. Raises a ShoalError if some output was lost."""
        try:
            for thread in self._output_threads if self._has_started else ():
                thread.join()
        finally:
            self._is_closed = True
            if self._raw_mode is not None:
                self._raw_mode.restore()
            self._abort_connection("exec has ended")
            self._terminate_ssh()
        if self._has_started and self._output_error is not None:
            raise self._output_error

    def _terminate_ssh(self) -> None:
        if (connection := self._login.stop()) is None:
            return
        process = connection.process
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(0 if self._link is None else _EXIT_SECONDS)
        # Try SIGTERM before SIGKILL, so that an ssh at a password prompt can turn the terminal's echo back on.
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_EXIT_SECONDS)
        process.kill()
