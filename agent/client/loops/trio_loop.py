"""The `EventLoop` of trio. It is imported only in a trio task.

Its tasks are system tasks, so a client needs no nursery, and `trio.run` ends those of a client that was left open.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextvars import Context, copy_context

import trio

from ..protocol import RECEIVE_BYTES
from .interface import EventLoop, LoopTask, SocketListener

_log = logging.getLogger("shoal.client")


class TrioLoop(EventLoop):
    """The trio loop that runs in this thread."""

    is_trio: bool = True

    def __init__(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self.identity: tuple[int, object] = (os.getpid(), self._token)

    def time(self) -> float:
        return trio.current_time()

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(max(0.0, seconds))

    async def checkpoint(self) -> None:
        await trio.lowlevel.checkpoint()

    @contextlib.asynccontextmanager
    async def timeout(self, seconds: float | None) -> AsyncGenerator[None]:
        if seconds is None:
            seconds = math.inf
        with trio.move_on_at(trio.current_time() + seconds) as scope:
            yield
        if scope.cancelled_caught:
            raise TimeoutError

    def shield(self) -> trio.CancelScope:
        return trio.CancelScope(shield=True)

    def new_event(self) -> trio.Event:
        return trio.Event()

    def new_lock(self) -> trio.Lock:
        return trio.Lock()

    def call_soon(self, call: Callable[[], object]) -> None:
        self._token.run_sync_soon(call)

    def spawn(self, work: Callable[[], Awaitable[None]], context: Context | None = None) -> LoopTask:
        if context is None:
            context = copy_context()
        return _TrioTask(work, context)

    async def attach(self, sock: socket.socket, listener: SocketListener) -> None:
        listener.connection_made(_TrioSocket(sock, listener))


class _TrioTask:
    def __init__(self, work: Callable[[], Awaitable[None]], context: Context | None = None) -> None:
        self._scope = trio.CancelScope()
        self._done = trio.Event()
        trio.lowlevel.spawn_system_task(self._run, work, name=work, context=context)

    async def _run(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            with self._scope:
                await work()
        except Exception:  # noqa: BLE001 - the exception of a system task would end the whole program
            _log.exception("a background task of a client failed")
        finally:
            self._done.set()

    def is_done(self) -> bool:
        return self._done.is_set()

    def cancel(self) -> None:
        self._scope.cancel()

    async def join(self, timeout: float) -> None:
        try:
            with trio.move_on_after(timeout, shield=True):
                await self._done.wait()
        finally:
            self.cancel()


class _TrioSocket:
    """A `SocketWriter`, with a task that reads for the listener.

    Callers write straight to the socket, which saves a turn of the loop for each call. Only while the socket's buffer
    is full, a second task sends the rest.
    """

    def __init__(self, sock: socket.socket, listener: SocketListener) -> None:
        self._socket = sock
        self._listener = listener
        self._unsent = bytearray()
        """The bytes that the socket has not taken yet. While there are any, `_send_rest` runs."""
        _TrioTask(self._receive)

    @property
    def _is_open(self) -> bool:
        """False after `abort`, and in a forked child."""
        return self._socket.fileno() >= 0

    @trio.lowlevel.enable_ki_protection
    def write(self, data: bytes) -> None:
        is_congested = bool(self._unsent)
        self._unsent += data
        if not is_congested:
            self._send_some()
            if self._unsent:
                _TrioTask(self._send_rest)

    @trio.lowlevel.enable_ki_protection
    def abort(self) -> None:
        if self._is_open:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()

    def _send_some(self) -> None:
        try:
            del self._unsent[: self._socket.send(self._unsent)]
        except BlockingIOError:
            pass
        except OSError:
            # `_receive` reports the end, after it has read any reason that the peer gave.
            self._unsent.clear()
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    async def _send_rest(self) -> None:
        with contextlib.suppress(trio.ClosedResourceError):
            while self._unsent and self._is_open:
                await trio.lowlevel.wait_writable(self._socket)
                self._send_some()

    async def _receive(self) -> None:
        try:
            while self._is_open:
                await trio.lowlevel.wait_readable(self._socket)
                try:
                    data = self._socket.recv(RECEIVE_BYTES)
                except BlockingIOError:
                    continue
                if not data:
                    break
                self._listener.data_received(data)
        except (OSError, trio.ClosedResourceError):
            pass  # callers get one error for every reason
        finally:
            self.abort()
            self._listener.connection_lost()
