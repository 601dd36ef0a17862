"""Runs several transfers over one connection. Each has a `Channel`, and a thread that blocks on it.

The sender of blocks waits once its window is full. That bounds the memory, and the delay of other messages.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from queue import SimpleQueue

from ...errors import ShoalError, TryAgain, Unreachable
from ..model.keeper_messages import to_encodable
from ..model.plain import JobMessage
from ..model.transfer_messages import BlockTaken, FileBlock, StepDone, TransferFailed, TransferMessage
from .blocks import digest_of

_WINDOW_BLOCKS = 8


def explain_error(error: Exception) -> str:
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return error.message if isinstance(error, ShoalError) else f"the data is damaged ({error})"


class Channel:
    """One transfer. Its methods raise Unreachable if the connection ends, and TryAgain if the other side fails."""

    def __init__(self, name: str, send: Callable[[JobMessage], object]) -> None:
        self.name: str = name
        self._send = send
        self._inbox: SimpleQueue[TransferMessage | ShoalError] = SimpleQueue()
        self._window = threading.Semaphore(_WINDOW_BLOCKS)
        self._error: ShoalError | None = None

    def deliver(self, message: TransferMessage) -> None:
        if isinstance(message, BlockTaken):
            self._window.release()
        elif isinstance(message, TransferFailed):
            self.abort(TryAgain(message.problem))
        else:
            self._inbox.put(message)

    def abort(self, error: ShoalError) -> None:
        self._error = error
        self._inbox.put(error)
        self._window.release()

    def raise_if_aborted(self) -> None:
        if self._error is not None:
            raise self._error

    def send(self, message: TransferMessage) -> None:
        self._send(message.replace(channel=self.name))

    def receive[T: TransferMessage](self, *expected: type[T]) -> T:
        message = self._inbox.get()
        if isinstance(message, ShoalError):
            self._inbox.put(message)
            raise message
        if not isinstance(message, expected):
            raise TryAgain(f"the other side has sent an unexpected {type(message).__name__}")
        return message

    def send_block(self, data: bytes, digest: bytes) -> None:
        self.raise_if_aborted()
        self._window.acquire()
        self.raise_if_aborted()
        self.send(FileBlock(data=data, digest=digest))

    def send_blocks(self, blocks: Iterable[bytes]) -> None:
        """Sends a run of blocks for `receive_blocks`."""
        for block in blocks:
            self.send_block(block, digest_of(block))
        self.send(StepDone())

    def receive_block(self, digest: bytes) -> bytes:
        return self._take(self.receive(FileBlock), digest)

    def receive_blocks(self) -> Iterator[bytes]:
        while isinstance(message := self.receive(FileBlock, StepDone), FileBlock):
            yield self._take(message, message.digest)

    def _take(self, block: FileBlock, digest: bytes) -> bytes:
        self.send(BlockTaken())
        if digest_of(block.data) != digest:
            raise TryAgain("a part of the files is damaged")
        return block.data


class Channels:
    """The transfers of one connection. `send` must not block. All methods are thread-safe."""

    def __init__(self, send: Callable[[JobMessage], object]) -> None:
        self._send = send
        self._open: dict[str, Channel] = {}
        self._end: ShoalError | None = None

    def add(self, name: str = "") -> Channel:
        """Returns a channel for `use`. Without `name`, this side begins the transfer."""
        channel = Channel(name or os.urandom(6).hex(), self._send)
        self._open[channel.name] = channel
        if self._end is not None:
            channel.abort(self._end)
        return channel

    @contextlib.contextmanager
    def use(self, channel: Channel | None = None) -> Generator[Channel]:
        """Runs a transfer, by default a new one. Any error in it ends the other side's part too."""
        channel = channel or self.add()
        try:
            yield channel
        except Exception as error:
            channel.send(TransferFailed(problem=to_encodable(explain_error(error))))
            raise
        finally:
            del self._open[channel.name]

    def deliver(self, message: TransferMessage) -> None:
        if isinstance(message, TransferFailed) and not message.channel:
            self._abort_all(Unreachable(message.problem))
        elif (channel := self._open.get(message.channel)) is not None:
            channel.deliver(message)

    def close(self, reason: str) -> None:
        self._end = Unreachable(reason)
        self._abort_all(self._end)

    def _abort_all(self, error: ShoalError) -> None:
        for channel in [*self._open.values()]:
            channel.abort(error)
