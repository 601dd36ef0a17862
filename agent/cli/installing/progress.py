"""Carries a unit's output and outcome to the `--install` that waits for it, as lines of JSON on a private socket.

The journal has that output too, but on many machines a user may not read it.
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

# Limit in seconds for which a stopped installer holds up the unit, and the time between its looks at the unit.
_SECONDS = 1.0


def _path(token: str) -> str:
    return str(runtime_directory() / f"shoal-install-{token}")


@contextlib.contextmanager
def listening(token: str) -> Generator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(_path(token))
        try:
            listener.listen()
            listener.settimeout(_SECONDS)
            yield listener
        finally:
            os.unlink(_path(token))  # noqa: PTH108


def show(listener: socket.socket, has_ended: Callable[[], bool]) -> int | None:
    """Prints what the unit prints. Returns 0 when it serves, its exit code, or None if it has ended without a word."""
    connection, is_over = None, False
    while connection is None:
        try:
            connection = listener.accept()[0]
        except TimeoutError:
            if is_over:
                return None
            is_over = has_ended()
    with connection, connection.makefile() as lines:
        for message in (json.loads(line) for line in lines if line.endswith("\n")):
            if "code" in message:
                return message["code"]
            print(message["text"], end="", file=sys.stderr if message["is_error"] else sys.stdout, flush=True)
    return None


class ProgressSender:
    """The unit's end. It does nothing once no installer listens. `was_heard`: one did at the start."""

    def __init__(self, token: str) -> None:
        self._socket, self._lock = socket.socket(socket.AF_UNIX), threading.RLock()
        self._socket.settimeout(_SECONDS)
        self.was_heard: bool = self._socket.connect_ex(_path(token)) == 0

    def send(self, **message: object) -> None:
        with self._lock:
            try:
                self._socket.sendall(f"{json.dumps(message)}\n".encode())
            except OSError:
                self._socket.close()

    def end(self, code: int) -> None:
        with self._lock:
            self.send(code=code)
            self._socket.close()


class CopiedStream(io.TextIOWrapper):
    """A standard stream that goes to the journal line by line, and to the installer."""

    def __init__(self, stream: TextIO, sender: ProgressSender, *, is_error: bool) -> None:
        super().__init__(stream.buffer, encoding="utf-8", line_buffering=True)
        self._sender, self._is_error = sender, is_error

    def write(self, text: str, /) -> int:
        self._sender.send(text=text, is_error=self._is_error)
        return super().write(text)
