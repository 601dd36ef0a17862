"""`LogPipe`: carries a submitted job's output to its log file.

The command writes to a pipe, and only its keeper writes the file. A command that had a file instead, even a private
one, would empty it with `>/dev/stdout`, which opens the file anew on Linux, and could ignore a failed write.
"""

from __future__ import annotations

import fcntl
import math
import os
import threading
import time

from ....capabilities.support.timed_waits import wait_until
from ..system import events
from ..system.output_pipe import OutputPipe

# Maximum size of a worker's default log. When the file reaches this size, its older half is removed.
MAX_LOG_BYTES = 32 << 20
# An unfinished line, such as a progress bar, is written after this many seconds, or when it has this many bytes.
_HOLD_SECONDS = 1.0
_HOLD_BYTES = 4 << 20
# C programs write to a pipe in blocks of this size, which end anywhere in a line.
_STDIO_BLOCK_BYTES = 4096


class LineBuffer:
    """Holds back the unfinished last line of a stream. It does no I/O."""

    def __init__(self) -> None:
        self._held = bytearray()
        self.due_at: float = math.inf
        """The time at which `feed` gives up waiting for the end of the line."""

    def feed(self, data: bytes, now: float) -> bytes:
        """Adds `data`, which may be empty, and returns the bytes that are to be written."""
        lines = b""
        if end := data.rfind(b"\n") + 1:
            lines = self.take_rest() + data[:end]
        if rest := data[end:]:
            self._held += rest
            # A line that the writer's buffer has cut is no progress bar. Its end comes with the next block.
            is_cut = len(data) % _STDIO_BLOCK_BYTES == 0 and b"\r" not in rest
            self.due_at = math.inf if is_cut else min(self.due_at, now + _HOLD_SECONDS)
        if now >= self.due_at or len(self._held) >= _HOLD_BYTES:
            lines += self.take_rest()
        return lines

    def take_rest(self) -> bytes:
        rest = bytes(self._held)
        self._held.clear()
        self.due_at = math.inf
        return rest


class LogPipe(OutputPipe):
    """Two threads that append to a file what is written to a pipe.

    Output that cannot be stored is dropped, so that the command can go on and save its work elsewhere.

    With `is_shared`, only whole lines are appended, because other jobs may write to the file too. With `is_bounded`,
    the file keeps only its newest lines, and must be open for reading too.
    """

    def __init__(self, file: int, *, is_shared: bool = False, is_bounded: bool = False) -> None:
        super().__init__()
        self.error: OSError | None = None
        """The first error by which output was lost."""
        self._file = file
        self._is_bounded = is_bounded

        # `_writing` guards the file and the unfinished line.
        self._writing = threading.Lock()
        self._lines = LineBuffer() if is_shared else None
        self.start_reading()
        self._writer = events.start_daemon_thread(self._write_until_closed)

    def drain(self) -> None:
        """Appends all output that has been written so far, including an unfinished line."""
        with self._changed:
            self._read_into_backlog()
        self._write_backlog(with_rest=True)

    def close(self) -> None:
        """Ends the threads and closes the pipe. Output since the last `drain` may be dropped."""
        super().close()
        self._writer.join()

    def _write_until_closed(self) -> None:
        while not self._is_closed:
            wait_s = math.inf if self._lines is None else self._lines.due_at - time.monotonic()
            with self._changed:
                wait_until(self._changed, lambda: self._backlog or self._is_closed, wait_s)
            self._write_backlog()

    def _write_backlog(self, *, with_rest: bool = False) -> None:
        with self._writing:
            with self._changed:
                backlog, self._backlog = self._backlog, bytearray()
                self._changed.notify_all()
            data = bytes(backlog)
            if self._lines is not None:
                data = self._lines.feed(data, time.monotonic())
                if with_rest:
                    data += self._lines.take_rest()
            self._append(data)

    def _append(self, data: bytes) -> None:
        if not data:
            return
        try:
            if self._is_bounded and (size := os.fstat(self._file).st_size) + len(data) > MAX_LOG_BYTES:
                self._keep_newest_lines(size)
            events.write_all(self._file, data)
        except OSError as error:
            self.error = self.error or error

    def _keep_newest_lines(self, size: int) -> None:
        """Moves the newest lines to the front, and only then cuts the file, so that a follower finds its place."""
        newest = os.pread(self._file, MAX_LOG_BYTES // 2, max(0, size - MAX_LOG_BYTES // 2))
        kept = b"shoal: older lines were removed\n" + (newest.partition(b"\n")[2] or newest)
        flags = fcntl.fcntl(self._file, fcntl.F_GETFL)
        fcntl.fcntl(self._file, fcntl.F_SETFL, flags & ~os.O_APPEND)
        try:
            os.lseek(self._file, 0, os.SEEK_SET)
            events.write_all(self._file, kept)
            os.ftruncate(self._file, len(kept))
        finally:
            fcntl.fcntl(self._file, fcntl.F_SETFL, flags)
