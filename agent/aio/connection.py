"""One connection of the asyncio client. All calls share it; each reply goes to the caller with its id.

Used by `aio.client`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import socket
from collections.abc import AsyncGenerator, Mapping
from typing import Any

from ..client import protocol
from ..client.frames import REPLY_BYTES, FrameReader
from ..errors import ShoalError
from ..forks import guard_socket

# Queue of the unread replies to one request, followed by the error that ended the connection, if any. For a stream,
# the credit given to the agent limits the queue's length.
_Replies = asyncio.Queue[Mapping[str, Any] | ShoalError]


class AsyncConnection(asyncio.Protocol):
    """A connected socket. When either side ends it, all waiting calls fail with the reason."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._pid = os.getpid()
        self._reader = FrameReader(REPLY_BYTES)
        self._waiting: dict[int, _Replies] = {}
        self._last_id = 0
        self._greeted = False
        self._error: ShoalError | None = None
        self._transport: asyncio.Transport  # set by the event loop before `connect` returns

    @property
    def is_open(self) -> bool:
        return self._error is None

    def end(self, error: ShoalError) -> None:
        """Ends the connection. All waiting calls get the error, after the replies that they have not read yet."""
        if self._error is None:
            self._error = error
            for replies in self._waiting.values():
                replies.put_nowait(error)
            self._waiting.clear()
        self._transport.abort()

    async def ask(self, call: str, args: Mapping[str, Any], timeout: float) -> dict[str, Any]:
        """Returns the answer to one call. Cancelling the caller cancels the call at the agent."""
        pages = protocol.PageJoiner()
        number, replies = self._send(call, args, deadline_ms=protocol.milliseconds(timeout))
        try:
            while not pages.add(await _next_reply(replies)):
                pass
            self._waiting.pop(number, None)
            return pages.answer
        finally:
            self._cancel(number)

    async def stream(self, call: str, args: Mapping[str, Any]) -> AsyncGenerator[dict[str, Any]]:
        """Yields the answers of a stream until the generator is closed."""
        events = protocol.EventJoiner()
        number, replies = self._send(call, {**args, "credit": protocol.CREDIT})
        try:
            for count in itertools.count(1):
                event = events.add(await _next_reply(replies))
                if count % protocol.REFILL == 0:
                    self._write("credit", {"stream": number, "add": protocol.REFILL})
                if event is not None:
                    yield event
        except GeneratorExit:
            if call in protocol.HOLDING and self._pid == os.getpid():
                await self._finish(number, replies)
            raise
        finally:
            self._cancel(number)

    async def _finish(self, number: int, replies: _Replies) -> None:
        """Cancels a stream, and waits until the agent has ended it."""
        self._write("cancel", {"id": number})
        with contextlib.suppress(ShoalError, TimeoutError):
            async with asyncio.timeout(protocol.ENDING_SECONDS):
                while (await _next_reply(replies)).get("more"):
                    pass

    def _send(self, call: str, args: Mapping[str, Any], **fields: int) -> tuple[int, _Replies]:
        """Sends a request. Returns its id, and the queue for its replies."""
        if self._error is not None:
            raise self._error
        number = self._write(call, args, **fields)
        self._waiting[number] = asyncio.Queue()
        return number, self._waiting[number]

    def _write(self, call: str, args: Mapping[str, Any], **fields: int) -> int:
        self._last_id += 1
        frame = protocol.request(self._last_id, call, args, **fields)
        if self._error is None:
            self._transport.write(frame)
        return self._last_id

    def _cancel(self, number: int) -> None:
        """Stops waiting for replies, and cancels the request at the agent. Does nothing if the request has ended."""
        if self._waiting.pop(number, None) is not None:
            self._write("cancel", {"id": number})

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        try:
            while self._error is None and (message := self._reader.next_message()) is not None:
                self._dispatch(message)
        except ShoalError as error:
            self.end(error)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 callers get the same error for every reason
        self.end(protocol.lost(self._path, protocol.Gone))

    def _dispatch(self, message: dict[str, Any]) -> None:
        if "hello" in message and not self._greeted:
            self._greeted = True
            protocol.check_hello(message)
            return
        number = message.get("id")
        if number is None:
            protocol.check(message)  # a message without an id reports an error of the whole connection
            return
        # Replies to cancelled calls and to `credit` requests have no queue, and are dropped.
        if type(number) is int and number in self._waiting:
            self._waiting[number].put_nowait(message)
            if "err" in message:
                del self._waiting[number]


async def _next_reply(replies: _Replies) -> Mapping[str, Any]:
    reply = await replies.get()
    if isinstance(reply, ShoalError):
        raise reply
    return reply


async def connect(path: str) -> AsyncConnection:
    """Connects to the agent.

    Raises:
        NotThere: no agent listens on `path`, or the agent's backlog is full.
        NoPermission: this user may not use the socket.
        UsageError: the path cannot be a socket.
    """
    sock = guard_socket(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
    try:
        sock.setblocking(False)
        sock.connect(path)
        _, connection = await asyncio.get_running_loop().create_unix_connection(
            lambda: AsyncConnection(path), sock=sock
        )
    except (OSError, ValueError) as error:
        sock.close()
        raise protocol.unreachable(path, error) from error
    except BaseException:
        sock.close()
        raise
    return connection


@contextlib.asynccontextmanager
async def within(seconds: float, path: str) -> AsyncGenerator[None]:
    """Raises Unreachable if the block takes longer than `seconds`.

    The error is not DeadlinePassed, because a responsive agent would have reported the deadline earlier.
    """
    try:
        async with asyncio.timeout(seconds):
            yield
    except TimeoutError as error:
        raise protocol.silent(path) from error
