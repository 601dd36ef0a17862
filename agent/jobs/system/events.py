"""The inputs of a process of this package: signals, and messages from its neighbours.

Each process has one loop that takes events from one queue. Threads only wait for descriptors and fill that queue.
Threads, not `select`: the standard streams are shared with other programs, and must stay in blocking mode.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from queue import Empty, SimpleQueue

from ... import forks
from ...errors import BadFrame, TryAgain
from ...protocol.frames import REPLY_BYTES, FrameReader, encode
from ..model.keeper_messages import ForwardSignal
from ..model.plain import JobMessage, message_from_map

# The signals that end a program by default, and all that are passed on to the command.
TERMINATING_SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
FORWARDED_SIGNALS = (*TERMINATING_SIGNALS, "SIGTSTP", "SIGCONT", "SIGWINCH")
# Bytes in one read: the size of a pipe's buffer on Linux.
CHUNK_BYTES = 64 << 10
# Limit of one wait in seconds, because a lock takes no infinite timeout.
_MAX_WAIT_SECONDS = 1e8


class EventQueue:
    """A queue of messages, each with its source. Signals have the source None."""

    def __init__(self) -> None:
        self._queue: SimpleQueue[tuple[object, JobMessage | None]] = SimpleQueue()

    def post(self, source: object, message: JobMessage | None) -> None:
        self._queue.put((source, message))

    def next_event(self, timeout: float | None = None) -> tuple[object, JobMessage | None]:
        """Returns the next event. Its message is None after the timeout."""
        try:
            return self._queue.get(timeout=None if timeout is None else min(max(0.0, timeout), _MAX_WAIT_SECONDS))
        except Empty:
            return None, None

    @contextlib.contextmanager
    def capture_signals(self, names: Iterable[str]) -> Generator[None]:
        """Turns these signals into events during the block. One that is ignored, as under nohup, stays ignored."""
        reading, writing = open_private_pipe()
        os.set_blocking(writing, False)
        # A Python handler runs only in the main thread, which may sleep in `next_event`. The wakeup descriptor always
        # works.
        wakeup = signal.set_wakeup_fd(writing)
        numbers = [signal.Signals[name] for name in names]
        caught = [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]
        before = {number: signal.signal(number, _noop_signal_handler) for number in caught}
        start_daemon_thread(lambda: self._read_signals(reading))
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
            signal.set_wakeup_fd(wakeup)
            close_descriptors(writing)

    def _read_signals(self, descriptor: int) -> None:
        while numbers := os.read(descriptor, CHUNK_BYTES):
            for number in numbers:
                self.post(None, ForwardSignal(name=signal.Signals(number).name))
        close_descriptors(descriptor)


class MessageWriter:
    """Writes messages to a descriptor in a thread, and closes it at the end."""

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
        """Queues a message. Never blocks, even if the cable is cut."""
        if self._is_open:
            self._outbox.put(message)

    def flush(self, timeout: float) -> None:
        """Waits until the queued messages are written."""
        written = threading.Event()
        self._outbox.put(written)
        written.wait(timeout)

    def close(self) -> None:
        """Ends after the queued messages."""
        self._is_open = False
        self._outbox.put(None)


def _noop_signal_handler(_number: int, _frame: object) -> None:
    """Does nothing: Python has already written the signal's number to the wakeup descriptor."""


def start_daemon_thread(work: Callable[[], object]) -> threading.Thread:
    """Starts a thread that does not keep the process alive. Raises TryAgain if the system has none left."""
    thread = threading.Thread(target=work, daemon=True)
    try:
        thread.start()
    except RuntimeError:
        raise TryAgain("cannot start a thread", hint="raise the limits of ulimit -u and ulimit -v") from None
    return thread


def open_private_pipe() -> tuple[int, int]:
    """Returns a pipe that forked children do not inherit: a stray copy of an end would hide the death of its owner."""
    reading, writing = os.pipe()
    return forks.close_fd_in_children(reading), forks.close_fd_in_children(writing)


def close_descriptors(*descriptors: int) -> None:
    for descriptor in descriptors:
        forks.unregister_fd(descriptor)
        os.close(descriptor)


def read_chunk(descriptor: int) -> bytes:
    """Waits for data, also if another program has made the descriptor non-blocking. Returns b"" at the end."""
    while True:
        try:
            return os.read(descriptor, CHUNK_BYTES)
        except BlockingIOError:
            select.select([descriptor], [], [])


def write_all(descriptor: int, data: bytes) -> None:
    """Writes all data, also if another program has made the descriptor non-blocking."""
    rest = memoryview(data)
    while rest:
        try:
            rest = rest[os.write(descriptor, rest) :]
        except BlockingIOError:
            select.select([], [descriptor], [])


def send_message(descriptor: int, message: JobMessage) -> None:
    """Sends a message. A dead receiver is no error here, because the reader of the other direction notices it."""
    try:
        write_all(descriptor, encode(message.to_map(), REPLY_BYTES))
    except OSError as error:
        # A TimeoutError from a signal handler is also an OSError, but must propagate. Otherwise the caller would wait
        # for the answer to a message that was never sent.
        if is_signal_timeout(error):
            raise


def read_messages(descriptor: int, buffered: bytes = b"") -> Iterator[JobMessage]:
    """Yields the messages in `buffered` and from the descriptor, until it ends or brings something else."""
    reader = FrameReader(REPLY_BYTES)
    try:
        data = buffered or read_chunk(descriptor)
        while data:
            reader.feed(data)
            yield from buffered_messages(reader)
            data = read_chunk(descriptor)
    except (OSError, BadFrame) as error:
        if is_signal_timeout(error):
            raise


def is_signal_timeout(error: Exception) -> bool:
    """Returns True if the error is a TimeoutError that a signal handler raised.

    Such an error has no `errno`, which distinguishes it from the timeout of a system call.
    """
    return isinstance(error, TimeoutError) and error.errno is None


def buffered_messages(reader: FrameReader) -> Iterator[JobMessage]:
    """Yields the messages that have arrived whole. Raises BadFrame."""
    while (given := reader.next_message()) is not None:
        yield message_from_map(given)
