"""Implements the method `supervise` of clients and embedded agents, for both `with` and `async with`.

Both forms run the same supervisor in threads. Only an async `start` function runs in the program's event loop.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Awaitable, Generator
from concurrent.futures import Future, wait
from functools import partial
from typing import Any, Protocol

from ...capabilities.support.timed_waits import wait_for_future
from ..client.client import Client
from ..client.dual_block import DualContextManager
from ..client.host_loop import EventLoopThreadBridge, create_thread_bridge_to_running_loop
from ..client.loops.in_thread import start_in_thread
from ..client.protocol import ENDING_SECONDS
from ..client.start_claims import get_interruptible_worker_launch
from ..client.values import Worker
from ..errors import DeadlinePassed, UsageError
from .observer import WatchingClient
from .supervisor import Supervisor, supervise_with_client

_THREAD_NAME = "shoal-supervisor"
# Seconds for which an async `wait` without a timeout blocks its thread before it retries. A thread cannot be cancelled,
# so this limits how long it outlives a cancelled `wait`.
_WAIT_SLICE_SECONDS = 5.0


class _EmbeddedClient(WatchingClient, Protocol):
    def is_in_loop(self) -> bool: ...


class AsyncSupervisor:
    """A running supervisor, as `async with agent.supervise(...)` gives it."""

    def __init__(self, supervisor: Supervisor, loop: EventLoopThreadBridge) -> None:
        self._supervisor = supervisor
        self._loop = loop

    async def wait(self, timeout: float | None = None) -> tuple[Worker, ...]:  # noqa: ASYNC109 - as in Supervisor
        """Waits until `count` workers are ready and any rolling update has finished. See `Supervisor.wait`."""
        while timeout is None:
            with contextlib.suppress(DeadlinePassed):
                return await self.wait(_WAIT_SLICE_SECONDS)
        return await self._loop.wait_for_result(start_in_thread(_THREAD_NAME, lambda: self._supervisor.wait(timeout)))


class SupervisorContextManager(DualContextManager[Supervisor, AsyncSupervisor]):
    """Runs a supervisor in a `with` or `async with` block, using the embedded agent or else the agent's socket."""

    def __init__(self, embedded: _EmbeddedClient | None, socket_path: str, /, **arguments: Any) -> None:
        self._embedded = embedded
        self._socket_path = socket_path
        self._arguments = arguments
        super().__init__(self._run_supervisor(None, Future()), self._run_supervisor_async())

    def __enter__(self) -> Supervisor:
        if self._embedded is not None and self._embedded.is_in_loop():
            raise UsageError("this supervisor would block the agent's event loop", hint="use async with")
        return super().__enter__()

    @contextlib.contextmanager
    def _run_supervisor(self, loop: EventLoopThreadBridge | None, abandoned: Future[None]) -> Generator[Supervisor]:
        """Runs the supervisor during the `with` block, on the embedded agent or else on a new client.

        `loop` is the event loop in which an async `start` function runs. Completing the future `abandoned` closes the
        new client, so that the supervisor can make no more decisions.
        """
        with contextlib.ExitStack() as stack:
            agent = self._embedded
            if agent is None:
                client = stack.enter_context(Client(self._socket_path))
                abandoned.add_done_callback(lambda _: client.close())
                agent = client
            awaiting = loop and partial(_run_awaitable_in_event_loop, loop)
            yield stack.enter_context(
                supervise_with_client(agent, queue_socket=self._socket_path, awaiting=awaiting, **self._arguments)
            )

    @contextlib.asynccontextmanager
    async def _run_supervisor_async(self) -> AsyncGenerator[AsyncSupervisor]:
        """Runs the blocking supervisor during an `async with` block.

        Starting and stopping the supervisor both block, so each runs in a thread to keep the event loop responsive.
        """
        loop = create_thread_bridge_to_running_loop()
        stack = contextlib.ExitStack()
        # If `stop_supervisor` gives up waiting for the startup, it completes this future, which closes the client.
        abandoned = Future[None]()
        startup = start_in_thread(_THREAD_NAME, lambda: stack.enter_context(self._run_supervisor(loop, abandoned)))

        def stop_supervisor() -> None:
            # After an early cancellation, the supervisor may still be starting. With a frozen agent, that takes up to a
            # minute. So wait only briefly, then disconnect, and clean up once the startup has ended.
            if self._embedded is None and not wait_for_future(startup, ENDING_SECONDS):
                abandoned.set_result(None)
                startup.add_done_callback(lambda _: stack.close())
                return
            wait([startup])
            stack.close()

        try:
            yield AsyncSupervisor(await loop.wait_for_result(startup), loop)
        finally:
            await loop.close(after=start_in_thread(_THREAD_NAME, stop_supervisor))


def _run_awaitable_in_event_loop(loop: EventLoopThreadBridge, started: Awaitable[object]) -> object:
    """Runs an async `start` function as a task of the program's event loop, and blocks until the task has finished."""
    start = get_interruptible_worker_launch()
    return loop.run_from_thread(started, on_task_start=start and start.bind_to_current_task)
