"""Sends the output and result of a systemd unit to the `--install` process (the installer) that waits for them.

The messages are lines of JSON on a private Unix socket. The journal receives the same output, but on many machines
users may not read the journal.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import socket
import sys
import threading
from collections.abc import Callable, Generator
from typing import TextIO

from .unit import runtime_directory

# Timeout for socket operations at both ends. It limits how long a suspended `--install` process can block the systemd
# unit. It is also the interval at which `--install` checks whether the unit has exited.
_SECONDS = 1.0


def _progress_socket_path(install_id: str) -> str:
    return str(runtime_directory() / f"shoal-install-{install_id}")


@contextlib.contextmanager
def listen_for_unit_progress(install_id: str) -> Generator[socket.socket]:
    """Listens on the Unix socket to which the systemd unit reports its progress, and removes the socket afterwards."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(_progress_socket_path(install_id))
        try:
            listener.listen()
            listener.settimeout(_SECONDS)
            yield listener
        finally:
            os.unlink(_progress_socket_path(install_id))  # noqa: PTH108


def print_unit_output(listener: socket.socket, has_ended: Callable[[], bool]) -> int | None:
    """Waits for the systemd unit to connect, and prints its output until it reports a result.

    Returns 0 if the installed command is ready, or its exit code if it has failed. Returns None if the unit exits
    without reporting a result.
    """
    connection = None
    has_unit_exited = False
    while connection is None:
        try:
            connection = listener.accept()[0]
        except TimeoutError:
            # Give up only after one more `accept` has timed out, because the systemd unit may have connected just
            # before it exited.
            if has_unit_exited:
                return None
            has_unit_exited = has_ended()

    with connection, connection.makefile() as lines:
        for message in (json.loads(line) for line in lines if line.endswith("\n")):
            if "code" in message:
                return message["code"]
            print(message["text"], end="", file=sys.stderr if message["is_error"] else sys.stdout, flush=True)
    return None


class ProgressSender:
    """Sends output and the exit code from inside a systemd unit to the waiting `--install` process.

    If that process is not listening, or has gone away, the messages are dropped.
    """

    def __init__(self, install_id: str) -> None:
        self._socket, self._lock = socket.socket(socket.AF_UNIX), threading.RLock()
        self._socket.settimeout(_SECONDS)
        self.had_listener_at_start: bool = self._socket.connect_ex(_progress_socket_path(install_id)) == 0
        """True if an `--install` process was listening when the unit started. False at boot, for example."""

    def send(self, **message: object) -> None:
        with self._lock:
            try:
                self._socket.sendall(f"{json.dumps(message)}\n".encode())
            except OSError:
                self._socket.close()

    def send_exit_code_and_close(self, exit_code: int) -> None:
        """Sends the exit code for the waiting `--install` process, and closes the connection."""
        with self._lock:
            self.send(code=exit_code)
            self._socket.close()


class ProgressTeeStream(io.TextIOWrapper):
    """A wrapper for stdout or stderr that also sends all written text to the waiting `--install` process.

    The wrapper is line-buffered, so that each line reaches the journal at once.
    """

    def __init__(self, stream: TextIO, sender: ProgressSender, *, is_error: bool) -> None:
        super().__init__(stream.buffer, encoding="utf-8", line_buffering=True)
        self._sender, self._is_error = sender, is_error

    def write(self, text: str, /) -> int:
        self._sender.send(text=text, is_error=self._is_error)
        return super().write(text)
