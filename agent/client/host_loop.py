"""`HostLoop`: lets shoal's threads and the program's event loop, of trio or asyncio, wait for each other."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import sys
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, TypeVar

from ..errors import AgentClosed

if TYPE_CHECKING:
    from .hints import AsyncEvent

_Result = TypeVar("_Result")
_Work = Callable[[], Coroutine[Any, Any, None]]
_ENDED = "the block of supervise has ended"


class HostLoop(ABC):
    """The loop of the task that makes it. Its tasks have no nursery, which would wrap the exceptions of the block."""

    is_trio: bool = False

    def __init__(self) -> None:
        self._context = contextvars.copy_context()
        self._cancels: dict[Future[Any], Callable[[], object]] = {}
        self._is_closed = False

    @abstractmethod
    def _call_soon(self, call: Callable[[], object]) -> None:
        """May be called in any thread. Raises RuntimeError if the loop has ended."""

    @abstractmethod
    def _new_event(self) -> AsyncEvent: ...

    @abstractmethod
    def _spawn(self, work: _Work, context: contextvars.Context) -> Callable[[], object]:
        """Starts a task, and returns a function that cancels it."""

    @abstractmethod
    def _shield(self) -> contextlib.AbstractContextManager[object]:
        """Lets a cancelled task wait."""

    async def result(self, future: Future[_Result]) -> _Result:
        await self._wait(future)
        return future.result()

    async def _wait(self, future: Future[Any]) -> None:
        done = self._new_event()

        def wake(_future: object) -> None:
            with contextlib.suppress(RuntimeError):
                self._call_soon(done.set)

        future.add_done_callback(wake)
        await done.wait()

    def run(self, awaitable: Awaitable[object], first: Callable[[], object] | None = None) -> object:
        """Awaits something in a task, and blocks this other thread meanwhile.

        The task has the context of both, and begins with a call of `first`.
        """
        outcome, context = Future[object](), self._context.copy()
        for variable, value in contextvars.copy_context().items():
            context.run(variable.set, value)

        async def work() -> None:
            try:
                if first is not None:
                    first()
                outcome.set_result(await awaitable)
            except BaseException as error:  # noqa: BLE001 - the thread raises it; here it would end the loop
                outcome.set_exception(AgentClosed(_ENDED) if self._is_closed else error)
            del self._cancels[outcome]

        def begin() -> None:
            if not self._is_closed:
                self._cancels[outcome] = self._spawn(work, context)
                return
            if isinstance(awaitable, Coroutine):
                awaitable.close()
            outcome.set_exception(AgentClosed(_ENDED))

        self._call_soon(begin)
        return outcome.result()

    def cancel(self) -> None:
        """Cancels the tasks, and waits for none. May be called in any thread."""
        self._is_closed = True
        with contextlib.suppress(RuntimeError):
            self._call_soon(self._cancel_tasks)

    def _cancel_tasks(self) -> None:
        for cancel in self._cancels.values():
            cancel()

    async def close(self, after: Future[Any]) -> None:
        """Waits for `after`, then cancels the tasks and waits for them, even if the caller is cancelled."""
        self._is_closed = True
        with self._shield():
            try:
                await self._wait(after)
            finally:
                self._cancel_tasks()
            for outcome in list(self._cancels):
                await self._wait(outcome)


class _AsyncioLoop(HostLoop):
    def __init__(self) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()

    def _call_soon(self, call: Callable[[], object]) -> None:
        self._loop.call_soon_threadsafe(call)

    def _new_event(self) -> AsyncEvent:
        return asyncio.Event()

    def _spawn(self, work: _Work, context: contextvars.Context) -> Callable[[], object]:
        # Not `create_task`: the program's task factory may start it eagerly, before it is noted.
        task = asyncio.Task(work(), loop=self._loop, context=context)
        # A task that is cancelled before its first step runs none of its code, so its thread would wait for ever.
        return lambda: self._loop.call_soon(task.cancel)

    def _shield(self) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext()  # asyncio delivers a cancellation only once


class _TrioLoop(HostLoop):
    is_trio = True

    def __init__(self, trio: Any) -> None:
        super().__init__()
        self._trio, self._token = trio, trio.lowlevel.current_trio_token()

    def _call_soon(self, call: Callable[[], object]) -> None:
        self._token.run_sync_soon(call)

    def _new_event(self) -> AsyncEvent:
        return self._trio.Event()

    def _spawn(self, work: _Work, context: contextvars.Context) -> Callable[[], object]:
        scope = self._trio.CancelScope()

        async def run() -> None:
            with scope:
                await work()

        self._trio.lowlevel.spawn_system_task(run, context=context)
        return scope.cancel

    def _shield(self) -> contextlib.AbstractContextManager[object]:
        return self._trio.CancelScope(shield=True)


def current_loop() -> HostLoop:
    """Returns the loop of this task. It does not import trio into a program that has none."""
    if (trio := sys.modules.get("trio")) is not None:
        with contextlib.suppress(RuntimeError):
            trio.lowlevel.current_task()
            return _TrioLoop(trio)
    return _AsyncioLoop()
