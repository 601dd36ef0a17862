"""Writes the agent's log lines to standard error, without waiting for a reader.

A pipe that nobody reads, or a terminal after Ctrl-S, would block the event loop, and other nodes would declare this
node dead. O_NONBLOCK is no remedy, because the flag would also apply to the shell and all others that share the stream.
So a thread writes what such a stream does not take at once. A regular file has no reader to wait for, and is written
directly.

Only `log_setup.py` uses this module.
"""

import atexit
import contextlib
import ctypes
import os
import select
import stat
import threading
from collections import deque
from collections.abc import Callable

from ...capabilities.support.thread_starts import start_bare_thread

# The number of lines that may wait for the reader. They take about 1 MiB.
MAX_BUFFERED_LINES = 4096
_FLUSH_TIMEOUT_SECONDS = 1.0
# glibc's pwritev2(2). `os.pwritev` takes no flags in a Python built for an old glibc, such as the Debian package's.
_pwritev2 = getattr(ctypes.CDLL(None), "pwritev64v2", None)
_RWF_NOWAIT = 8
_CURRENT_OFFSET = ctypes.c_int64(-1)


class _IoVector(ctypes.Structure):
    _fields_ = (("base", ctypes.c_char_p), ("length", ctypes.c_size_t))


class NonBlockingLineWriter:
    """Writes lines to a file descriptor in order. Lines are dropped if the buffer is full or the write fails.

    `report_dropped` gets the number of dropped lines once a write succeeds again.
    """

    def __init__(self, fd: int, report_dropped: Callable[[int], None]) -> None:
        self._fd = fd
        self._report_dropped = report_dropped
        self._reset()
        os.register_at_fork(after_in_child=self._reset)
        atexit.register(self.flush)

    def _reset(self) -> None:
        self._lines: deque[bytes] = deque()
        self._dropped_count = 0
        self._draining = threading.Lock()
        """Held by the one thread that is writing the buffered lines."""

    def write(self, line: bytes) -> None:
        if len(self._lines) < MAX_BUFFERED_LINES:
            self._lines.append(line)
        else:
            self._dropped_count += 1
        self._start_draining()

    def flush(self) -> None:
        """Waits briefly until the buffered lines are written."""
        self._start_draining()
        if self._draining.acquire(timeout=_FLUSH_TIMEOUT_SECONDS):
            self._draining.release()

    def _start_draining(self) -> None:
        while self._lines and self._draining.acquire(blocking=False):
            if self._is_regular_file():
                self._drain()
                return
            # Dropped lines are reported by `_drain`.
            if self._dropped_count or not self._write_first_line_at_once():
                self._drain_in_thread()
                return
            self._draining.release()

    def _write_first_line_at_once(self) -> bool:
        """Writes as much of the first line as the stream takes without waiting. Returns True if that is all of it.

        This saves a thread for each line, which costs more than formatting the line. Terminals refuse such a write, and
        so do pipes before Linux 6.4.
        """
        line = self._lines[0]
        if _pwritev2 is not None:
            written = _pwritev2(self._fd, ctypes.byref(_IoVector(line, len(line))), 1, _CURRENT_OFFSET, _RWF_NOWAIT)
            line = line[max(0, written) :]
        if line:
            self._lines[0] = line
        else:
            self._lines.popleft()
        return not line

    def _drain_in_thread(self) -> None:
        try:
            start_bare_thread(self._drain)
        except RuntimeError:
            # The process is at its limit of threads. Write what the stream takes now, and keep the rest for later.
            while self._lines and self._is_writable(timeout_ms=0):
                self._write_or_drop(self._lines.popleft())
            self._draining.release()

    def _drain(self) -> None:
        """Writes all buffered lines, and then releases `_draining`."""
        while True:
            try:
                while self._lines:
                    if self._write_or_drop(self._lines.popleft()) and self._dropped_count and not self._lines:
                        dropped_count, self._dropped_count = self._dropped_count, 0
                        self._report_dropped(dropped_count)
            finally:
                self._draining.release()
            # Another thread may have added a line just before the release.
            if not (self._lines and self._draining.acquire(blocking=False)):
                return

    def _write_or_drop(self, line: bytes) -> bool:
        """Writes one line, which may block. Returns False if the line was dropped, as on a full disk."""
        while line:
            try:
                line = line[os.write(self._fd, line) :]
            except BlockingIOError:
                self._is_writable(timeout_ms=None)
            except OSError:
                self._dropped_count += 1
                return False
        return True

    def _is_writable(self, timeout_ms: int | None) -> bool:
        poll = select.poll()
        poll.register(self._fd, select.POLLOUT)
        return bool(poll.poll(timeout_ms))

    def _is_regular_file(self) -> bool:
        with contextlib.suppress(OSError):
            return stat.S_ISREG(os.fstat(self._fd).st_mode)
        return False
