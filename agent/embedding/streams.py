"""Runs a stream of the agent for its host program, so that `hold` and `reserve` are the same code as in the clients.

The handlers run as system tasks. A nursery would have to stay open around the host's block, and wrap its exceptions.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import trio

from ..api.registry import Answer, Api, Stream
from ..callers.caller import Caller
from ..client.protocol import CREDIT, ENDING_SECONDS, HOLDING, EventJoiner
from ..errors import ShoalError, Unreachable, UsageError, wrap_unexpected_error
from ..log import Log

log: Log = Log("shoal.agent")


def is_in_trio() -> bool:
    try:
        trio.lowlevel.current_task()
    except RuntimeError:
        return False
    return True


class SystemTask:
    """A task outside of the host's nurseries. `work` must not raise, because that would end the loop."""

    def __init__(self, work: Callable[[], Awaitable[None]]) -> None:
        self.scope: trio.CancelScope = trio.CancelScope()
        self._ended = trio.Event()
        trio.lowlevel.spawn_system_task(self._run, work)

    async def _run(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            with self.scope:
                await work()
        finally:
            self._ended.set()

    async def join(self, timeout: float) -> None:
        """Waits for the task, even if the caller was cancelled. Cancels it after `timeout` seconds."""
        with trio.move_on_after(timeout, shield=True):
            await self._ended.wait()
        self.scope.cancel()


class TaskStream:
    """One running stream (see `Answers`). `until_end` ends its block with AgentClosed when the agent ends."""

    def __init__(
        self,
        api: Api,
        call: str,
        args: Mapping[str, Any],
        caller: Caller,
        until_end: Callable[[], contextlib.AbstractContextManager[None]],
    ) -> None:
        declared = api.call(call)
        if not isinstance(declared, Stream):
            raise UsageError(f"the call {call} is not a stream", hint="use call()")
        request = api.request(declared, args, caller)
        # A slow reader makes a watch wait, as on the socket. It must not delay the renewal of a claim.
        sender, self._answers = trio.open_memory_channel[Answer](math.inf if call in HOLDING else CREDIT)
        self._parts = EventJoiner()
        self._error: ShoalError | None = None
        """The error that has ended the stream. It is raised after the last answer."""

        async def run() -> None:
            with sender:
                try:
                    with until_end(), api.running(declared, request):
                        await declared.run(request, sender.send)
                except ShoalError as error:
                    self._error = error
                except Exception as error:
                    log.exception("api.call_failed", call=call)
                    self._error = wrap_unexpected_error(
                        error, "the agent failed to handle this call; its log has the details"
                    )

        self._task = SystemTask(run)

    async def receive(self, timeout: float | None) -> Answer | None:
        with trio.move_on_after(math.inf if timeout is None else timeout):
            async for part in self._answers:
                if (answer := self._parts.add({"ok": part, "more": True})) is not None:
                    return answer
            if self._error is not None:
                raise self._error
            return None
        raise Unreachable("the agent does not answer", hint="its event loop may have been blocked")

    def cancel(self) -> None:
        self._task.scope.cancel()

    async def close(self) -> None:
        self.cancel()
        await self._task.join(ENDING_SECONDS)


class ThreadStream:
    """A `TaskStream` for other threads. `run` awaits a function in the agent's loop, and blocks until it returns."""

    def __init__(self, stream: TaskStream, loop: trio.lowlevel.TrioToken, run: Callable[..., Any]) -> None:
        self._stream, self._loop, self._run = stream, loop, run

    def receive(self, timeout: float | None) -> Answer | None:
        return self._run(self._stream.receive, timeout)

    def cancel(self) -> None:
        with contextlib.suppress(trio.RunFinishedError):
            self._loop.run_sync_soon(self._stream.cancel)

    def close(self) -> None:
        with contextlib.suppress(ShoalError):  # an agent that ends also ends its streams
            self._run(self._stream.close)
