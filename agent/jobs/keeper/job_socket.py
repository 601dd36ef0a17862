"""The keeper's socket, at which others ask what its job uses, and the job's owner enters the job.

    visitor                     keeper
      |--- connect ------------>|
      |<-- ProcessUse           anybody may read this; the agent does when somebody lists the job
      |--- EnterJob ----------->|   only the job's owner
      |<-- JobSetting           the visitor starts its command, and stays connected until that has ended
      |<-- end of file          the job is ending, so the visitor must stop its command

Nothing runs while nobody is connected.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
from collections.abc import Callable

from ....capabilities.support.timed_waits import wait_until
from ...errors import TryAgain
from ...protocol.keeper_socket import keeper_address, peer_uid
from ..model.keeper_messages import ProcessUse
from ..model.plain import JobMessage
from ..model.spec import ClaimRow, JobTerms, Variables
from ..system import events, processes
from ..system.events import start_daemon_thread

# Seconds from SIGTERM to SIGKILL for an entered command. They are few, because the job's GPUs are taken meanwhile.
ENTERED_GRACE_SECONDS = 2.0
# Seconds for which a job that has ended waits for its entered commands, before it kills them itself.
_LEAVING_SECONDS = ENTERED_GRACE_SECONDS + 1.0


class EnterJob(JobMessage, kind="enter"):
    """Asks a keeper how its command was started, in order to start another in the same way."""


class JobSetting(JobMessage, kind="setting"):
    """The working directory, variables, umask and limits with which a job's command was started."""

    directory: bytes
    variables: Variables
    terms: JobTerms


class JobSocket:
    """Serves the socket of a running job in threads. `measure` returns what the job has used so far."""

    def __init__(self, claim: ClaimRow, setting: JobSetting, measure: Callable[[], ProcessUse]) -> None:
        self._claim_id: str = claim["claim_id"]
        self._setting = setting
        self._measure = measure
        self._changed = threading.Condition()
        self._entered: set[socket.socket] = set()
        self._was_entered = False
        self._is_ending = False
        self._listener: socket.socket | None = None
        # A job must run even without its socket, as when descriptors or threads are short.
        with contextlib.suppress(OSError, TryAgain):
            if sys.platform == "linux":
                self._listener = listener = socket.socket(socket.AF_UNIX)
                listener.bind(keeper_address(claim["node"], claim["fence"]))
                listener.listen()
                start_daemon_thread(lambda: self._accept_visitors(listener))

    def _accept_visitors(self, listener: socket.socket) -> None:
        with listener, contextlib.suppress(OSError):
            while True:
                connection, _ = listener.accept()
                events.send_message(connection.fileno(), self._measure())
                if peer_uid(connection) == os.getuid():
                    with contextlib.suppress(TryAgain):
                        start_daemon_thread(lambda owner=connection: self._serve_owner(owner))
                        continue
                connection.close()

    def _serve_owner(self, connection: socket.socket) -> None:
        with connection:
            requests = events.read_messages(connection.fileno())
            if not (isinstance(next(requests, None), EnterJob) and self._admit(connection)):
                return
            events.send_message(connection.fileno(), self._setting)
            next(requests, None)  # The visitor sends nothing more, so this returns when it has left.
            with self._changed:
                self._entered.remove(connection)
                self._changed.notify_all()

    def _admit(self, connection: socket.socket) -> bool:
        with self._changed:
            if not self._is_ending:
                self._entered.add(connection)
                self._was_entered = True
            return not self._is_ending

    def dismiss_entered_commands(self) -> None:
        """Tells the entered commands to stop, and admits no more. It does not wait."""
        with self._changed:
            self._is_ending = True
            for connection in self._entered:
                with contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Ends the entered commands, and stops listening."""
        self.dismiss_entered_commands()
        with self._changed:
            wait_until(self._changed, lambda: not self._entered, _LEAVING_SECONDS)
        # The visitor may be suspended, or may have been killed before it had stopped all of its command's processes.
        if self._was_entered:
            processes.kill_job_processes_for_claim(self._claim_id)
        if self._listener is not None:
            with contextlib.suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)  # Unlike `close`, this ends a call of `accept`.
