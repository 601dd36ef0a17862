"""Defines `EventLoop`, the interface to everything that the async clients need from asyncio or trio.

The two libraries differ most in cancellation. asyncio cancels a task once, so the task's cleanup can still await. trio
raises its cancellation again at every await, so such cleanup needs `EventLoop.shield`. anyio, which FastAPI uses, gives
asyncio programs the same behaviour as trio.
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
        """Sends or buffers all the data. Never waits, so a cancellation cannot leave a message half sent."""
        ...

    def abort(self) -> None:
        """Discards the unsent data, and closes the socket no later than the event loop's next iteration."""
        ...


class SocketListener(Protocol):
    """The callbacks that receive a socket's events, listed in the order in which the event loop calls them."""

    def connection_made(self, writer: SocketWriter) -> None: ...
    def data_received(self, data: bytes) -> None: ...
    def connection_lost(self) -> None: ...


class LoopTask(Protocol):
    """A handle to a background task of asyncio or trio, as `EventLoop.spawn` returns it."""

    def is_done(self) -> bool: ...

    def cancel(self) -> None:
        """Cancels the task. A task that has not started yet still runs until its first await, so its cleanup runs."""
        ...

    async def join(self, timeout: float) -> None:
        """Waits for the task to finish, even if the caller was cancelled. Cancels the task after `timeout` seconds."""
        ...


class EventLoop(ABC):
    """A running event loop of asyncio or trio. Only the method `call_soon` may be called from another thread."""

    is_trio: bool
    identity: tuple[int, object]
    """The process id, and the underlying asyncio loop or trio token.

    Tasks and sockets work only in the process and the loop that created them. A client compares this value with an
    earlier one to detect a fork or a new event loop.
    """

    @abstractmethod
    def time(self) -> float: ...

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def checkpoint(self) -> None:
        """Under trio, checks for cancellation and lets other tasks run. Under asyncio, does nothing.

        trio programs expect such a checkpoint even from an async call that does not need to wait.
        """

    @abstractmethod
    def timeout(self, seconds: float | None) -> AbstractAsyncContextManager[object]:
        """Returns a context manager that cancels its block after `seconds`, and then raises TimeoutError.

        None means no timeout.
        """

    @abstractmethod
    def shield(self) -> AbstractContextManager[object]:
        """Returns a context manager inside which a task that has been cancelled can still await."""

    @abstractmethod
    def new_event(self) -> AsyncEvent: ...

    @abstractmethod
    def new_lock(self) -> AbstractAsyncContextManager[None]: ...

    @abstractmethod
    def call_soon(self, call: Callable[[], object]) -> None:
        """Schedules a function to run in the event loop, from any thread. Raises RuntimeError if the loop has ended."""

    @abstractmethod
    def spawn(self, work: Callable[[], Awaitable[None]], context: Context | None = None) -> LoopTask:
        """Starts a background task, by default in a copy of the caller's context. Its exceptions are logged.

        The task belongs to no nursery or task group, because those would wrap the exceptions of the user's `async with`
        block in an exception group.
        """

    @abstractmethod
    async def attach(self, sock: socket.socket, listener: SocketListener) -> None:
        """Takes ownership of a connected, non-blocking socket, and delivers the socket's events to `listener`.

        Returns after `listener.connection_made` has been called.
        """

    async def wait_for_event_or_timeout(self, seconds: float, event: AsyncEvent) -> None:
        with contextlib.suppress(TimeoutError):
            async with self.timeout(seconds):
                await event.wait()
