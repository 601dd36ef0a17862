"""Delivers signals and messages from other processes to the main loop of a process that runs or queues jobs.

Each process has one loop that takes events from one queue. Threads only wait on descriptors and fill that queue.
Threads are used instead of `select`, because the standard streams are shared with other programs and must stay in
blocking mode.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from queue import Empty, SimpleQueue

from ....capabilities.support.timed_waits import JoinableThread, TimedQueue, wait_for_event
from ... import forks
from ...errors import BadFrame, TryAgain
from ...protocol.frames import REPLY_BYTES, FrameReader, encode_in_parts
from ..model.keeper_messages import ForwardSignal
from ..model.plain import JobMessage, message_from_map

# The signals that users send to a program, and that terminate it unless it handles them.
TERMINATING_SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
# The signals that are forwarded to a job's command.
FORWARDED_SIGNALS = (*TERMINATING_SIGNALS, "SIGTSTP", "SIGCONT", "SIGWINCH")
# Maximum number of bytes to read at once. It equals the size of a pipe's buffer on Linux.
CHUNK_BYTES = 64 << 10


class EventQueue:
    """A thread-safe queue of (source, message) pairs for a process's main loop. The source of a signal is None."""

    def __init__(self) -> None:
        self._queue = TimedQueue[tuple[object, JobMessage | None]]()

    def post(self, source: object, message: JobMessage | None) -> None:
        self._queue.put((source, message))

    def next_event(self, timeout: float | None = None) -> tuple[object, JobMessage | None]:
        """Waits for the next event, and returns its source and message. Returns (None, None) after the timeout."""
        try:
            return self._queue.get_within(timeout)
        except Empty:
            return None, None

    @contextlib.contextmanager
    def capture_signals(self, names: Iterable[str]) -> Generator[None]:
        """Delivers the named signals as events in this queue during the `with` block.

        A signal that is currently ignored, as SIGHUP is under nohup, stays ignored.
        """
        read_fd, write_fd = open_private_pipe()
        os.set_blocking(write_fd, False)
        # Receive signals through a wakeup descriptor, because a Python handler runs only in the main thread, which may
        # be blocked in `next_event`.
        previous_wakeup_fd = signal.set_wakeup_fd(write_fd)
        numbers = [signal.Signals[name] for name in names]
        caught = [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]
        previous_handlers = {number: signal.signal(number, _noop_signal_handler) for number in caught}
        start_daemon_thread(lambda: self._read_signals(read_fd))
        try:
            yield
        finally:
            for number, handler in previous_handlers.items():
                signal.signal(number, handler)
            signal.set_wakeup_fd(previous_wakeup_fd)
            close_descriptors(write_fd)

    def _read_signals(self, descriptor: int) -> None:
        while numbers := os.read(descriptor, CHUNK_BYTES):
            for number in numbers:
                self.post(None, ForwardSignal(name=signal.Signals(number).name))
        close_descriptors(descriptor)


class MessageWriter:
    """Writes messages to a descriptor from a background thread. The thread closes the descriptor after `close`."""

    def __init__(self, descriptor: int) -> None:
        self._outbox: SimpleQueue[JobMessage | threading.Event | None] = SimpleQueue()
        self._is_open = True
        start_daemon_thread(lambda: self._write_loop(descriptor))

    def _write_loop(self, descriptor: int) -> None:
        while (message := self._outbox.get()) is not None:
            if isinstance(message, threading.Event):
                message.set()
            else:
                send_message(descriptor, message)
        close_descriptors(descriptor)

    def send(self, message: JobMessage) -> None:
        """Queues a message for writing. It never blocks, even if the network connection hangs."""
        if self._is_open:
            self._outbox.put(message)

    def flush(self, timeout: float) -> None:
        """Waits until the queued messages are written."""
        written = threading.Event()
        self._outbox.put(written)
        wait_for_event(written, timeout)

    def close(self) -> None:
        """Stops accepting messages. The descriptor is closed after the queued messages have been written."""
        self._is_open = False
        self._outbox.put(None)


def _noop_signal_handler(_number: int, _frame: object) -> None:
    """Does nothing: Python has already written the signal's number to the wakeup descriptor."""


def start_daemon_thread(work: Callable[[], object]) -> JoinableThread:
    """Starts a thread that does not keep the process alive. Raises TryAgain if the system cannot create a thread."""
    thread = JoinableThread(work)
    try:
        thread.start()
    except RuntimeError:
        raise TryAgain("cannot start a thread", hint="raise the limits of ulimit -u and ulimit -v") from None
    return thread


def open_private_pipe() -> tuple[int, int]:
    """Returns the read and write ends of a pipe that forked children do not inherit.

    An inherited end would keep the pipe open, so the other side would not notice when this process dies.
    """
    read_fd, write_fd = os.pipe()
    return forks.close_fd_in_children(read_fd), forks.close_fd_in_children(write_fd)


def close_descriptors(*descriptors: int) -> None:
    for descriptor in descriptors:
        forks.unregister_fd(descriptor)
        os.close(descriptor)


def read_chunk(descriptor: int, size: int = CHUNK_BYTES) -> bytes:
    """Blocks until data arrives, even if another program has made the descriptor non-blocking. Returns b"" at EOF."""
    while True:
        try:
            return os.read(descriptor, size)
        except BlockingIOError:
            select.select([descriptor], [], [])


def write_all(descriptor: int, *parts: bytes | memoryview) -> None:
    """Blocks until all parts are written, even if another program has made the descriptor non-blocking."""
    unwritten = [memoryview(part) for part in parts if part]
    while unwritten:
        try:
            written = os.writev(descriptor, unwritten)
        except BlockingIOError:
            select.select([], [descriptor], [])
            continue
        while unwritten and written >= len(unwritten[0]):
            written -= len(unwritten.pop(0))
        if unwritten:
            unwritten[0] = unwritten[0][written:]


def write_lines(descriptor: int, data: bytes) -> None:
    """Like `write_all`, but in pieces of whole lines that a pipe does not mix with the output of other writers."""
    unwritten = bytearray(data)
    while size := length_of_first_lines(unwritten, select.PIPE_BUF):
        write_all(descriptor, bytes(unwritten[:size]))
        del unwritten[:size]


def length_of_first_lines(data: bytearray, limit: int) -> int:
    """Returns the length of the longest start of `data` within `limit` that cuts no line, or else `limit`."""
    return len(data) if len(data) <= limit else data.rfind(b"\n", 0, limit) + 1 or limit


def send_message(descriptor: int, message: JobMessage) -> None:
    """Writes a message to the descriptor. A dead receiver is ignored here, and noticed when its replies end."""
    try:
        write_all(descriptor, *encode_in_parts(message.to_map(), REPLY_BYTES))
    except OSError as error:
        # A TimeoutError from a signal handler is also an OSError, but must propagate. Otherwise the caller would wait
        # for the answer to a message that was never sent.
        if is_signal_timeout(error):
            raise


def read_messages(descriptor: int, buffered: bytes = b"") -> Iterator[JobMessage]:
    """Yields the messages in `buffered` and then those from the descriptor, until EOF, an error or invalid data."""
    reader = FrameReader(REPLY_BYTES)
    try:
        data = buffered or read_chunk(descriptor)
        while data:
            reader.feed(data)
            yield from buffered_messages(reader)
            # Read a large message in growing pieces, since each read wakes the sender.
            data = read_chunk(descriptor, max(CHUNK_BYTES, reader.pending))
    except (OSError, BadFrame) as error:
        if is_signal_timeout(error):
            raise


def is_signal_timeout(error: Exception) -> bool:
    """Returns True if the error is a TimeoutError that a signal handler raised.

    Such an error has no `errno`, which distinguishes it from the timeout of a system call.
    """
    return isinstance(error, TimeoutError) and error.errno is None


def buffered_messages(reader: FrameReader) -> Iterator[JobMessage]:
    """Yields the complete messages in the reader's buffer. Raises BadFrame if the data is invalid."""
    while (message_map := reader.next_message()) is not None:
        yield message_from_map(message_map)
