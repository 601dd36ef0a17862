"""Runs an embedded agent's streaming API calls in the same process, without a socket.

The streams have the same interface as streams over the socket. So the client's code for `hold` and `reserve` also works
for an embedded agent.

Each call's handler runs as a trio system task, outside any nursery. A nursery would have to stay open around the
program's `async with` block, and would wrap that block's exceptions in groups.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import trio

from ..api.registry import Answer, Api, Stream
from ..callers.caller import Caller
from ..client.protocol import (
    ENDING_SECONDS,
    INITIAL_STREAM_CREDIT,
    RESOURCE_HOLDING_CALLS,
    StreamEventReassembler,
)
from ..errors import ShoalError, Unreachable, UsageError, unexpected
from ..log import Log

log: Log = Log("shoal.agent")


class CancellableSystemTask:
    """A cancellable trio task that runs outside the program's nurseries.

    `work` must not raise, because an exception in a system task stops the event loop.
    """

    def __init__(self, work: Callable[[], Awaitable[None]]) -> None:
        self.scope: trio.CancelScope = trio.CancelScope()
        self._ended = trio.Event()
        trio.lowlevel.spawn_system_task(self._run_work_and_signal_completion, work)

    async def _run_work_and_signal_completion(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            with self.scope:
                await work()
        finally:
            self._ended.set()

    async def join(self, timeout: float) -> None:
        """Waits up to `timeout` seconds for the task to finish, and then cancels it.

        The wait continues even if the caller is cancelled.
        """
        with trio.move_on_after(timeout, shield=True):
            await self._ended.wait()
        self.scope.cancel()


def _choose_response_buffer_size(call: str) -> float:
    """Returns how many unread responses a streaming call may buffer before its handler has to wait.

    The limit creates backpressure, as the socket would. Streams that hold claims or a published worker have no limit,
    because a slow reader must not delay a lease renewal.
    """
    return math.inf if call in RESOURCE_HOLDING_CALLS else INITIAL_STREAM_CREDIT


class InProcessApiStream:
    """A streaming API call whose handler runs as a task in the embedded agent's event loop.

    `interrupt_on_stop` returns a context manager that raises AgentClosed when the agent stops.
    """

    def __init__(
        self,
        api: Api,
        call: str,
        args: Mapping[str, Any],
        caller: Caller,
        interrupt_on_stop: Callable[[], contextlib.AbstractContextManager[None]],
    ) -> None:
        """Validates the streaming API call named `call`, and starts its handler in a background task.

        The handler writes its responses to a buffer, from which `receive` reads them.
        """
        definition = api.get_call(call)
        if not isinstance(definition, Stream):
            raise UsageError(f"the call {call} is not a stream", hint="use call()")
        request = api.validate_request(definition, args, caller)

        sender, self._responses = trio.open_memory_channel[Answer](_choose_response_buffer_size(call))
        self._event_joiner = StreamEventReassembler()
        """Reassembles a large event that the handler has split over several responses."""
        self._error: ShoalError | None = None
        """The error that ended the stream. `receive` raises it after returning all buffered responses."""

        async def run_handler() -> None:
            """Runs the call's handler, and stores any error for the stream's reader."""
            with sender:
                try:
                    with interrupt_on_stop(), api.track_running_call(definition, request):
                        await definition.run(request, sender.send)
                except ShoalError as error:
                    self._error = error
                except Exception as error:
                    log.exception("api.call_failed", call=call)
                    self._error = unexpected(error, "the agent failed to handle this call; its log has the details")

        self._task = CancellableSystemTask(run_handler)

    async def receive(self, timeout: float | None) -> Answer | None:
        """Returns the next response, or None at the end of the stream. Raises Unreachable after `timeout` seconds."""
        with trio.move_on_after(math.inf if timeout is None else timeout):
            async for part in self._responses:
                if (response := self._event_joiner.add({"ok": part, "more": True})) is not None:
                    return response
            if self._error is not None:
                raise self._error
            return None
        raise Unreachable("the agent does not answer", hint="its event loop may have been blocked")

    def cancel(self) -> None:
        self._task.scope.cancel()

    async def close(self) -> None:
        self.cancel()
        await self._task.join(ENDING_SECONDS)


class BlockingStreamAdapter:
    """A blocking wrapper through which other threads read a stream that runs in the agent's event loop.

    `run` calls an async function in that event loop, and blocks until the function returns.
    """

    def __init__(self, stream: InProcessApiStream, loop: trio.lowlevel.TrioToken, run: Callable[..., Any]) -> None:
        self._stream, self._loop, self._run = stream, loop, run

    def receive(self, timeout: float | None) -> Answer | None:
        return self._run(self._stream.receive, timeout)

    def cancel(self) -> None:
        with contextlib.suppress(trio.RunFinishedError):
            self._loop.run_sync_soon(self._stream.cancel)

    def close(self) -> None:
        # Ignore errors, because an agent that stops closes its streams by itself.
        with contextlib.suppress(ShoalError):
            self._run(self._stream.close)
