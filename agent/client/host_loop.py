"""A bridge between shoal's threads and the event loop (asyncio or trio) of the user's program.

A task can wait for a thread's result, and a thread can run an awaitable in the loop. Supervisors, health checks and the
start of a child agent use this bridge. `loops/` hides the differences between asyncio and trio.
"""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import Any

from ..errors import AgentClosed
from .loops import running_loop
from .loops.interface import EventLoop, LoopTask

_BLOCK_ENDED_MESSAGE = "the block of supervise has ended"


class EventLoopThreadBridge:
    """Lets threads run awaitables in the user's event loop, and lets tasks wait for the results of threads.

    One instance serves one `with` block of the user's program, and tracks the tasks that threads start for that block.
    """

    def __init__(self, loop: EventLoop) -> None:
        self._loop = loop
        self.is_trio: bool = loop.is_trio
        self._context = contextvars.copy_context()
        self._tasks: dict[Future[Any], LoopTask] = {}
        """The running tasks, keyed by the future on which the submitting thread waits."""
        self._is_closed = False

    async def wait_for_result[Result](self, future: Future[Result]) -> Result:
        """Returns the result of a `concurrent.futures` future, without blocking the event loop while waiting."""
        await self._wait_until_done(future)
        return future.result()

    async def _wait_until_done(self, future: Future[Any]) -> None:
        done = self._loop.new_event()

        def wake(_future: object) -> None:
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon(done.set)

        future.add_done_callback(wake)
        await done.wait()

    def run_from_thread(
        self, awaitable: Awaitable[object], on_task_start: Callable[[], object] | None = None
    ) -> object:
        """Runs an awaitable as a task of the event loop, blocks the calling thread, and returns the result.

        Call this only from a thread other than the loop's. The task begins by calling `on_task_start`. Raises
        AgentClosed if `cancel` or `close` prevents or interrupts the task.
        """
        outcome = Future[object]()
        context = self._build_task_context()

        async def await_and_store_outcome() -> None:
            try:
                if on_task_start is not None:
                    on_task_start()
                outcome.set_result(await awaitable)
            except BaseException as error:  # noqa: BLE001 - re-raised in the waiting thread; here it would stop the loop
                outcome.set_exception(AgentClosed(_BLOCK_ENDED_MESSAGE) if self._is_closed else error)
            del self._tasks[outcome]

        def spawn_unless_closed() -> None:
            if not self._is_closed:
                self._tasks[outcome] = self._loop.spawn(await_and_store_outcome, context)
                return
            # Close the unused coroutine, so that Python does not warn that it was never awaited.
            if isinstance(awaitable, Coroutine):
                awaitable.close()
            outcome.set_exception(AgentClosed(_BLOCK_ENDED_MESSAGE))

        self._loop.call_soon(spawn_unless_closed)
        return outcome.result()

    def _build_task_context(self) -> contextvars.Context:
        """Returns the context variables for a task that the calling thread submits to the event loop.

        Starts with the values that were current when this object was created, and applies the thread's values on top.
        """
        context = self._context.copy()
        for variable, value in contextvars.copy_context().items():
            context.run(variable.set, value)
        return context

    def cancel(self) -> None:
        """Cancels the tasks that threads have submitted, without waiting for them. May be called from any thread."""
        self._is_closed = True
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon(self._cancel_tasks)

    def _cancel_tasks(self) -> None:
        for task in self._tasks.values():
            task.cancel()

    async def close(self, after: Future[Any]) -> None:
        """Waits for the future `after`, then cancels the tasks that threads have submitted and waits for them.

        The waits are shielded, so they also happen if the calling task has been cancelled.
        """
        self._is_closed = True
        with self._loop.shield():
            try:
                await self._wait_until_done(after)
            finally:
                self._cancel_tasks()
            for outcome in list(self._tasks):
                await self._wait_until_done(outcome)


def create_thread_bridge_to_running_loop() -> EventLoopThreadBridge:
    """Returns an object through which threads can use the caller's event loop. Raises RuntimeError if none runs."""
    return EventLoopThreadBridge(running_loop())
