"""`EventLoop`: all that the async clients need from asyncio or trio.

The two libraries differ most in cancellation. asyncio raises it once, so the cleanup of a cancelled task can wait. trio
raises it at every wait, so such cleanup needs a `shield`. anyio, which FastAPI uses, does the same on asyncio.
"""

from __future__ import annotations

import contextlib
import socket
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from contextvars import Context
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from ..hints import AsyncEvent


class SocketWriter(Protocol):
    """The sending side of a connected socket."""

    def write(self, data: bytes) -> None:
        """Sends or buffers all the data. It never waits, so a cancellation cannot cut a frame in two."""
        ...

    def abort(self) -> None:
        """Drops the buffered data, and closes the socket by the loop's next turn."""
        ...


class SocketListener(Protocol):
    """The callbacks of a connected socket, in the order in which the loop calls them."""

    def connection_made(self, writer: SocketWriter) -> None: ...
    def data_received(self, data: bytes) -> None: ...
    def connection_lost(self) -> None: ...


class LoopTask(Protocol):
    """A task that `EventLoop.spawn` has started."""

    def is_done(self) -> bool: ...

    def cancel(self) -> None:
        """Cancels the task. A task that has not begun still runs until its first wait, so its cleanup runs too."""
        ...

    async def join(self, timeout: float) -> None:
        """Waits for the task, even if the caller was cancelled. Cancels the task after `timeout` seconds."""
        ...


class EventLoop(ABC):
    """A running event loop. Only `call_soon` may be called from another thread."""

    is_trio: bool
    identity: tuple[int, object]
    """The process id and the library's own loop object. Tasks and sockets are useless under another identity."""

    @abstractmethod
    def time(self) -> float: ...

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def checkpoint(self) -> None:
        """Lets a call that need not wait be cancelled, and other tasks run, if the library's programs expect that."""

    @abstractmethod
    def timeout(self, seconds: float | None) -> AbstractAsyncContextManager[object]:
        """Cancels the block after this time, and raises TimeoutError. None: without limit."""

    @abstractmethod
    def shield(self) -> AbstractContextManager[object]:
        """Lets a cancelled task wait during the block."""

    @abstractmethod
    def new_event(self) -> AsyncEvent: ...

    @abstractmethod
    def new_lock(self) -> AbstractAsyncContextManager[None]: ...

    @abstractmethod
    def call_soon(self, call: Callable[[], object]) -> None:
        """Makes the loop call a function. Raises RuntimeError if the loop has ended."""

    @abstractmethod
    def spawn(self, work: Callable[[], Awaitable[None]], context: Context | None = None) -> LoopTask:
        """Starts a task, by default in a copy of the caller's context. An exception of the task is logged.

        The task has no nursery or task group, which would wrap the exceptions of the program's block.
        """

    @abstractmethod
    async def attach(self, sock: socket.socket, listener: SocketListener) -> None:
        """Takes over a connected, non-blocking socket. Returns after `listener.connection_made`."""

    async def wait_at_most(self, seconds: float, event: AsyncEvent) -> None:
        with contextlib.suppress(TimeoutError):
            async with self.timeout(seconds):
                await event.wait()
