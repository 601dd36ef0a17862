"""`BoundedLog`: the default log of a worker, which may run for months. It keeps only the newest lines.

The command writes to a pipe, and only its keeper process writes the file. So no line is lost while the file is
shortened, and a full disk causes no write error in the server.
"""

from __future__ import annotations

import contextlib
import os
import select
import threading

from ..system import events

# Maximum size of a worker's log file. When the file reaches this size, its older half is removed.
MAX_LOG_BYTES = 32 << 20
# The number of bytes to read from the pipe at once. One read empties the pipe, because a Linux pipe cannot hold more
# unless root has raised fs.pipe-max-size.
_PIPE_BYTES = 1 << 20


class BoundedLog:
    """A log file of limited size. A thread copies what is written to the pipe `write_fd` into the file.

    The file descriptor must be open for reading and appending.
    """

    def __init__(self, file: int) -> None:
        self._file = file
        self._lock = threading.Lock()
        self._read_fd, write_fd = os.pipe()
        self.write_fd: int = write_fd
        os.set_blocking(self._read_fd, False)
        events.start_daemon_thread(self._copy_pipe_to_file_until_closed)

    def _copy_pipe_to_file_until_closed(self) -> None:
        poll = select.poll()
        poll.register(self._read_fd, select.POLLIN)
        while poll.poll()[0][1] & select.POLLIN:
            self.flush()

    def flush(self) -> None:
        """Moves the data that is waiting in the pipe into the log file. Data that cannot be stored is dropped."""
        with self._lock, contextlib.suppress(OSError):
            data = os.read(self._read_fd, _PIPE_BYTES)
            if (size := os.fstat(self._file).st_size) + len(data) > MAX_LOG_BYTES:
                newest = os.pread(self._file, MAX_LOG_BYTES // 2, max(0, size - MAX_LOG_BYTES // 2))
                os.ftruncate(self._file, 0)
                data = b"shoal: older lines were removed\n" + (newest.partition(b"\n")[2] or newest) + data
            events.write_all(self._file, data)
