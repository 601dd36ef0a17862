"""One connection of the asyncio client. All calls share it; each reply goes to the caller with its id."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections import deque

from ..client import protocol
from ..client.frames import REPLY_BYTES, FrameReader
from ..errors import ShoalError, from_wire
from ..forks import guard_socket

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Mapping
    from typing import Any


class _PendingAnswer:
    """The answer to one call, which may come in parts."""

    def __init__(self, whole: asyncio.Future[dict[str, Any]]) -> None:
        self._whole = whole
        self._pages = protocol.PageJoiner()

    def take(self, message: Mapping[str, Any]) -> None:
        protocol.check(message)
        if self._pages.add(message) and not self._whole.done():
            self._whole.set_result(self._pages.answer)

    def fail(self, error: BaseException) -> None:
        if not self._whole.done():
            self._whole.set_exception(error)


class _EventBuffer:
    """Received events of a stream that are not read yet. The credit given to the agent limits their number."""

    def __init__(self) -> None:
        self._replies: deque[Mapping[str, Any]] = deque()
        self._error: BaseException | None = None
        self._news = asyncio.Event()

    def take(self, message: Mapping[str, Any]) -> None:
        protocol.check(message)
        self._replies.append(message)
        self._news.set()

    def fail(self, error: BaseException) -> None:
        self._error = error
        self._news.set()

    async def next_reply(self) -> Mapping[str, Any]:
        """Returns the next reply. Raises the final error only after all replies were read."""
        while not self._replies:
            if self._error is not None:
                raise self._error
            self._news.clear()
            await self._news.wait()
        return self._replies.popleft()


class Wire(asyncio.Protocol):
    """A connected socket. When either side ends it, all waiting calls fail with the reason."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._pid = os.getpid()
        self._reader = FrameReader(REPLY_BYTES)
        self._waiting: dict[int, _PendingAnswer | _EventBuffer] = {}
        self._last_id = 0
        self._greeted = False
        self._error: BaseException | None = None
        self._transport: asyncio.Transport | None = None
        self._writable = asyncio.Event()
        self._writable.set()

    @property
    def is_open(self) -> bool:
        return self._error is None and self._transport is not None

    def end(self, error: ShoalError) -> None:
        """Ends the connection. All waiting calls get the error."""
        if self._error is None:
            self._error = error
            self._writable.set()
            waiting, self._waiting = self._waiting, {}
            for each in waiting.values():
                each.fail(error)
        if self._transport is not None:
            self._transport.abort()

    async def ask(self, call: str, args: Mapping[str, Any], timeout: float) -> dict[str, Any]:
        """Returns the answer to one call. Cancelling the caller cancels the call at the agent."""
        whole: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        number = self._send(_PendingAnswer(whole), call, args, deadline_ms=protocol.milliseconds(timeout))
        try:
            await self._writable.wait()
            return await whole
        finally:
            self._forget(number, unanswered=not whole.done() or whole.cancelled())

    async def stream(self, call: str, args: Mapping[str, Any]) -> AsyncGenerator[dict[str, Any]]:
        """Yields the answers of a stream until the generator is closed."""
        replies, events, used = _EventBuffer(), protocol.Events(), 0
        number = self._send(replies, call, {**args, "credit": protocol.CREDIT})
        try:
            while True:
                event = events.whole(await replies.next_reply())
                used += 1
                if used == protocol.REFILL:
                    self._write("credit", {"stream": number, "add": used})
                    used = 0
                if event is not None:
                    yield event
        except GeneratorExit:
            if call in protocol.HOLDING and self._pid == os.getpid():
                await self._finish(number, replies)
            raise
        finally:
            self._forget(number, unanswered=True)

    async def _finish(self, number: int, replies: _EventBuffer) -> None:
        """Cancels a stream, and waits until the agent has ended it."""
        self._write("cancel", {"id": number})
        with contextlib.suppress(ShoalError, TimeoutError):
            async with asyncio.timeout(protocol.ENDING_SECONDS):
                while (await replies.next_reply()).get("more"):
                    pass

    def _send(self, waiting: _PendingAnswer | _EventBuffer, call: str, args: Mapping[str, Any], **fields: int) -> int:
        if self._error is not None:
            raise self._error
        number = self._write(call, args, **fields)
        self._waiting[number] = waiting
        return number

    def _write(self, call: str, args: Mapping[str, Any], **fields: int) -> int:
        self._last_id += 1
        frame = protocol.request(self._last_id, call, args, **fields)
        if self._transport is not None and self._error is None:
            self._transport.write(frame)
        return self._last_id

    def _forget(self, number: int, *, unanswered: bool) -> None:
        """Stops waiting for an answer, and cancels the call at the agent if it is not finished."""
        if self._waiting.pop(number, None) is not None and unanswered:
            self._write("cancel", {"id": number})

    # Called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport) or hasattr(transport, "write")  # noqa: S101 uvloop has another transport class
        self._transport = transport  # pyright: ignore[reportAttributeAccessIssue]

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        try:
            while self._error is None and (message := self._reader.next_message()) is not None:
                self._take(message)
        except ShoalError as error:
            self.end(error)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 callers get the same error for every reason
        self.end(protocol.Gone(f"the agent on {self._path} closed the connection", hint="the agent may be stopping"))

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def _take(self, message: dict[str, Any]) -> None:
        if "hello" in message and not self._greeted:
            self._greeted = True
            protocol.agree(protocol.field(message, "hello", dict))
            return
        number = message.get("id")
        if number is None:
            protocol.check(message)  # an error of the whole connection
            return
        waiting = self._waiting.get(number) if type(number) is int else None
        if waiting is None:
            return  # an answer to a cancelled call, or to the credit of a stream
        if "err" in message:
            del self._waiting[number]
            waiting.fail(from_wire(message["err"]))
            return
        waiting.take(message)


async def connect(path: str) -> Wire:
    """Connects to the agent.

    Raises:
        NotThere: no agent listens there, or its backlog is full.
        NoPermission: this user may not use the socket.
        UsageError: the path cannot be a socket.
    """
    sock = guard_socket(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
    try:
        sock.setblocking(False)
        sock.connect(path)
        _, wire = await asyncio.get_running_loop().create_unix_connection(lambda: Wire(path), sock=sock)
    except (OSError, ValueError) as error:
        sock.close()
        raise protocol.unreachable(path, error) from error
    except BaseException:
        sock.close()
        raise
    return wire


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
