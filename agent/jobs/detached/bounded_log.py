"""`BoundedLog`: the default log of a worker, which may run for months. It keeps the newest lines.

The command writes to a pipe, and the keeper is the only writer of the file. So no line is lost while the file is cut,
and a full disk is no error for the server.
"""

from __future__ import annotations

import contextlib
import os
import select
import threading

from ..system import events

# Limit of the file's bytes. When it is reached, the older half goes.
MAX_LOG_BYTES = 32 << 20
# The most that a pipe holds, unless root has raised fs.pipe-max-size.
_PIPE_BYTES = 1 << 20


class BoundedLog:
    """Copies all that is written to `write_fd` into a file, which must be open for reading and appending."""

    def __init__(self, file: int) -> None:
        self._file, self._lock = file, threading.Lock()
        self._read_fd, inlet = os.pipe()
        self.write_fd: int = inlet
        os.set_blocking(self._read_fd, False)
        events.start_daemon_thread(self._copy_loop)

    def _copy_loop(self) -> None:
        poll = select.poll()
        poll.register(self._read_fd, select.POLLIN)
        while poll.poll()[0][1] & select.POLLIN:
            self.flush()

    def flush(self) -> None:
        """Returns when all that was written so far is in the file, or cannot be stored."""
        with self._lock, contextlib.suppress(OSError):
            data = os.read(self._read_fd, _PIPE_BYTES)
            if (size := os.fstat(self._file).st_size) + len(data) > MAX_LOG_BYTES:
                newest = os.pread(self._file, MAX_LOG_BYTES // 2, max(0, size - MAX_LOG_BYTES // 2))
                os.ftruncate(self._file, 0)
                data = b"shoal: older lines were removed\n" + (newest.partition(b"\n")[2] or newest) + data
            events.write_all(self._file, data)
