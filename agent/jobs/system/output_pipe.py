"""`OutputPipe`: a pipe for a command's output that is nearly as reliable as a file.

A pipe is as good as a file only until it is full. Then the long lines of several writers mix, a signal cuts a write
short, and a write fails if ssh or Node.js has set O_NONBLOCK, which all of a job's processes share. So the pipe is
large, a thread empties it without waiting for the consumer, and that thread keeps clearing the flag.
"""

from __future__ import annotations

import contextlib
import os
import select
import sys
import threading
import time

from ....capabilities.support.timed_waits import wait_for_notify
from . import events
from .large_pipes import LARGE_PIPE_BYTES, enlarge_pipe

# Tells the user what `OutputPipe.may_have_refused` means.
REFUSAL_REASON = (
    "a program such as ssh or Node.js made the job's output non-blocking during a burst;"
    " redirect large output to a file"
)
# The pipe is not read while this many bytes wait to be passed on.
_MAX_BACKLOG_BYTES = 8 << 20
# The share of the user's limit on pipes up to which a new pipe is enlarged, and up to which one is enlarged later, when
# it turns out to need that.
_SHARE_AT_START, _SHARE_IN_NEED = 1 / 4, 3 / 8
# The shortest and the longest time between two checks of O_NONBLOCK. Helpers mostly start with the job, or one after
# another. So the interval is a tenth of the time since the start, or since the flag was last found.
_MIN_CHECK_SECONDS, _MAX_CHECK_SECONDS = 0.002, 0.1


class OutputPipe:
    """A pipe, and a thread that reads it into a backlog."""

    def __init__(self) -> None:
        self.may_have_refused: bool = False
        """True if the pipe was found both full and non-blocking, so that a write may have failed."""

        # The pipe, and what has been read from it. `_changed` guards these.
        self._changed = threading.Condition()
        read_fd, write_fd = os.pipe()
        self.read_fd: int = read_fd
        os.set_blocking(self.read_fd, False)
        self.write_fds: tuple[int, int] = write_fd, _reopen_for_writing(write_fd)
        """The ends for standard output and error. The ssh of rsync or git makes only the latter non-blocking."""
        self._slot = enlarge_pipe(write_fd, _SHARE_AT_START)
        self._may_enlarge = self._slot is None
        self._alerted_at = time.monotonic()
        self._backlog = bytearray()
        self._has_write_fds = True
        self._is_at_end = False
        self._is_closed = False
        self._reader: threading.Thread | None = None

        # What `read_chunk` has yet to return. One buffer that both grew and shrank would be copied again and again.
        self._taken = bytearray()

    def start_reading(self) -> None:
        """Starts the thread. A process that forks should do that first."""
        self._reader = events.start_daemon_thread(self._read_until_closed)

    def read_chunk(self) -> bytes:
        """Waits for output, and returns b"" at its end. Output that exceeds a chunk is cut after a line if possible."""
        if not self._taken:
            with self._changed:
                self._changed.wait_for(lambda: self._backlog or self._is_at_end)
                self._taken, self._backlog = self._backlog, bytearray()
                self._changed.notify_all()
        size = events.length_of_first_lines(self._taken, events.CHUNK_BYTES)
        chunk = bytes(self._taken[:size])
        del self._taken[:size]
        return chunk

    def close_write_fds(self) -> None:
        """Lets the output end, once the other processes have closed their ends too."""
        with self._changed:
            if self._has_write_fds:
                self._restore_blocking()
                self._has_write_fds = False
                events.close_descriptors(*self.write_fds)

    def close(self) -> None:
        """Ends the thread and closes the pipe. A process that still writes to it gets SIGPIPE."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
            self.close_write_fds()
        if self._reader is not None:
            self._reader.join()
        events.close_descriptors(self.read_fd)
        if self._slot is not None:
            self._slot.close()

    def _read_until_closed(self) -> None:
        poll = select.poll()
        poll.register(self.read_fd, select.POLLIN)
        while True:
            check_s = min(max((time.monotonic() - self._alerted_at) / 10, _MIN_CHECK_SECONDS), _MAX_CHECK_SECONDS)
            has_output = poll.poll(1000 * check_s)
            with self._changed:
                if self._is_closed or self._is_at_end:
                    return
                self._restore_blocking()
                if len(self._backlog) >= _MAX_BACKLOG_BYTES:
                    wait_for_notify(self._changed, check_s)
                elif has_output:
                    self._read_into_backlog()

    def _restore_blocking(self) -> None:
        """Clears O_NONBLOCK. The program that set it can do without, because it could also have got a file."""
        for descriptor in self.write_fds if self._has_write_fds else ():
            if not os.get_blocking(descriptor):
                os.set_blocking(descriptor, True)
                self._alerted_at = time.monotonic()
                self.may_have_refused |= _is_full(descriptor)
                self._enlarge_in_need()

    def _enlarge_in_need(self) -> None:
        if self._may_enlarge:
            self._may_enlarge = False
            self._slot = enlarge_pipe(self.read_fd, _SHARE_IN_NEED)

    def _read_into_backlog(self) -> None:
        if self._may_enlarge and self._has_write_fds and _is_full(self.write_fds[0]):
            self._enlarge_in_need()
        with contextlib.suppress(BlockingIOError):
            data = os.read(self.read_fd, LARGE_PIPE_BYTES)
            self._backlog += data
            self._is_at_end = not data
            self._changed.notify_all()


def _reopen_for_writing(descriptor: int) -> int:
    """Returns another descriptor of a pipe's end. Where /proc allows that, it has flags of its own."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            return os.open(f"/proc/self/fd/{descriptor}", os.O_WRONLY)
    return os.dup(descriptor)


def _is_full(write_fd: int) -> bool:
    poll = select.poll()
    poll.register(write_fd, select.POLLOUT)
    return not poll.poll(0)
