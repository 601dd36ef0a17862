"""`HostLoop`: lets shoal's threads and the program's event loop, of trio or asyncio, wait for each other."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar

from ..errors import AgentClosed
from .loops import running_loop
from .loops.interface import EventLoop, LoopTask

_Result = TypeVar("_Result")
_ENDED = "the block of supervise has ended"


class HostLoop:
    """The event loop of one block of the program, with the tasks that threads have started for that block."""

    def __init__(self, loop: EventLoop) -> None:
        self._loop = loop
        self.is_trio: bool = loop.is_trio
        self._context = contextvars.copy_context()
        self._tasks: dict[Future[Any], LoopTask] = {}
        """The running tasks, each by the outcome that its thread waits for."""
        self._is_closed = False

    async def result(self, future: Future[_Result]) -> _Result:
        await self._wait(future)
        return future.result()

    async def _wait(self, future: Future[Any]) -> None:
        done = self._loop.new_event()

        def wake(_future: object) -> None:
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon(done.set)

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
            del self._tasks[outcome]

        def begin() -> None:
            if not self._is_closed:
                self._tasks[outcome] = self._loop.spawn(work, context)
                return
            if isinstance(awaitable, Coroutine):
                awaitable.close()
            outcome.set_exception(AgentClosed(_ENDED))

        self._loop.call_soon(begin)
        return outcome.result()

    def cancel(self) -> None:
        """Cancels the tasks, and waits for none. May be called in any thread."""
        self._is_closed = True
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon(self._cancel_tasks)

    def _cancel_tasks(self) -> None:
        for task in self._tasks.values():
            task.cancel()

    async def close(self, after: Future[Any]) -> None:
        """Waits for `after`, then cancels the tasks and waits for them, even if the caller is cancelled."""
        self._is_closed = True
        with self._loop.shield():
            try:
                await self._wait(after)
            finally:
                self._cancel_tasks()
            for outcome in list(self._tasks):
                await self._wait(outcome)


def current_loop() -> HostLoop:
    """Returns the loop of this task. Raises RuntimeError if there is none."""
    return HostLoop(running_loop())
