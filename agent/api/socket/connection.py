"""One client of the local socket: its reading task, its writing task, and its running calls."""

from __future__ import annotations

import functools
import math
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

import structlog
import trio

from ....capabilities.values.errors import shown
from ...client import compact_rows
from ...client.frames import REPLY_BYTES, REQUEST_BYTES, FrameReader, encode
from ...errors import (
    BadArgument,
    BadFrame,
    Busy,
    Cancelled,
    DeadlinePassed,
    Internal,
    NoPermission,
    ShoalError,
    UsageError,
    unexpected,
)
from ..answers import Later, Pages, Part
from ..caller import Caller
from ..node_maps import NodeMaps
from ..registry import Api, Command, Query, Stream, greeting
from ..shares import Hold
from ..turns import SLICE_SECONDS
from .outbox import Outbox
from .requests import CONTROLS, RequestId, RequestInFlight, request_id, scope, take_credit

log: structlog.typing.FilteringBoundLogger = structlog.get_logger("shoal.api")
# Limit of running commands and streams on one connection. Queries are answered in order, and do not count.
IN_FLIGHT = 64
# Limit in seconds from connecting to the end of the first request. A client that asks nothing is broken or hostile.
FIRST_SECONDS = 30.0
# Limit in seconds for one request, from its first byte. The largest takes some ms.
FRAME_SECONDS = 10.0

_RECEIVE_BYTES = 64 << 10
_OUR_FAULT = "the agent failed to handle this call; its log has the details"


class ServerConnection:
    """One client: a task that reads, one that writes the buffer, and one for each command or stream."""

    def __init__(self, sock: socket.socket, api: Api, caller: Caller, thread_limit: trio.CapacityLimiter) -> None:
        self._sock = sock
        self._thread_limit = thread_limit
        self._api = api
        self._caller = caller
        self._reader = FrameReader(REQUEST_BYTES)
        self._outbox = Outbox(sock, self._broken, Hold(api.memory, caller.uid))
        self._held = Hold(api.memory, caller.uid)
        self._requests = 0
        self._is_compact = False
        """True if the current query asked for compact rows. Queries are answered one after the other."""
        self._in_flight: dict[RequestId, RequestInFlight] = {}
        self._scope = trio.CancelScope()

    async def run(self) -> None:
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._outbox.run)
                    await self._serve(nursery)
                    nursery.cancel_scope.cancel()
        finally:
            self._outbox.close()
            self._held.become(0)
            # Break the reference cycle with the outbox now, so that both buffers are freed at once.
            del self._outbox, self._reader

    async def _serve(self, nursery: trio.Nursery) -> None:
        self._put({"hello": greeting(self._api.agent.node_id, self._caller.level, self._api.names)})
        try:
            await self._read(nursery)
        except (BadFrame, Busy, DeadlinePassed) as error:
            self._fail(None, error)
        await self._outbox.drained()

    async def _read(self, nursery: trio.Nursery) -> None:
        """Answers requests until the client sends no more.

        Raises:
            BadFrame: the received bytes are not a frame.
            DeadlinePassed: a request was not completed in time.
            Busy: incomplete requests of this user need too much memory.
        """
        due = trio.current_time() + FIRST_SECONDS
        with trio.CancelScope(deadline=due) as waiting:
            while data := await self._receive():
                # The limit applies only while the client has to send something.
                waiting.deadline = math.inf
                self._reader.feed(data)
                if await self._answer_all(nursery):
                    due = math.inf
                if self._reader.pending:
                    due = min(due, trio.current_time() + FRAME_SECONDS)
                if not self._held.become(self._reader.pending):
                    raise Busy("the incomplete requests of this user need too much memory", retry_ms=1000)
                waiting.deadline = due
        if waiting.cancelled_caught:
            self._api.count("slow requests")
            raise DeadlinePassed(
                f"a client must send its first request within {FIRST_SECONDS:.0f} s, and"
                f" finish each request within {FRAME_SECONDS:.0f} s"
            )

    async def _receive(self) -> bytes:
        """Returns received bytes; empty when the client sends no more."""
        while True:
            await trio.lowlevel.wait_readable(self._sock)
            try:
                return self._sock.recv(_RECEIVE_BYTES)
            except BlockingIOError:
                continue
            except OSError:
                self._scope.cancel()
                return b""

    async def _answer_all(self, nursery: trio.Nursery) -> bool:
        """Answers all completely received requests. Returns True if there was at least one."""
        before = self._requests
        while (rest := await self._api.turns.take(self._caller.uid, lambda: self._answer_some(nursery))) is not None:
            await rest()
            await self._outbox.wait_for_space()
        return self._requests > before

    def _answer_some(self, nursery: trio.Nursery) -> Callable[[], Awaitable[None]] | None:
        """Answers requests for one slice of time.

        Returns what must be awaited before the next slice; None when all are done.
        """
        ends = trio.current_time() + SLICE_SECONDS
        while (message := self._reader.next_message()) is not None:
            self._requests += 1
            rest = self._answer(message, nursery)
            if rest is not None:
                return rest
            if self._outbox.full or (self._reader.pending and trio.current_time() > ends):
                return trio.lowlevel.checkpoint
        return None

    def _answer(self, message: dict[str, Any], nursery: trio.Nursery) -> Callable[[], Awaitable[None]] | None:
        """Answers or starts one request. For a long query, returns an async function that finishes the answer."""
        asked: RequestId | None = None
        try:
            asked = request_id(message)
            name, arguments = message.get("call"), message.get("args")
            control = CONTROLS.get(name) if isinstance(name, str) else None
            if control is not None:
                self._put({"id": asked, "ok": control(self._in_flight, arguments)})
                return None
            call = self._api.call(name)
            self._api.count(call.name)
            if not isinstance(call, Query):
                self._start(call, asked, message, nursery)
                return None
            began = self._api.agent.now()
            self._is_compact = message.get("compact") == compact_rows.VERSION
            answer = call.run(self._api.request(call, arguments, self._caller))
            if isinstance(answer, Later):
                return functools.partial(self._put_long, asked, call, answer)
            if isinstance(answer, Pages):
                if self._put_part(asked, next(answer.parts)):
                    return functools.partial(self._put_long, asked, call, answer)
            else:
                self._put({"id": asked, "ok": answer})
            self._api.took(call.name, began)
        except ShoalError as error:
            self._fail(asked, error)
        except Exception as error:
            log.exception("api.call_failed", call=shown(message.get("call")))
            self._fail(asked, unexpected(error, _OUR_FAULT))
        return None

    def _start(self, call: Command | Stream, asked: RequestId, message: dict[str, Any], nursery: trio.Nursery) -> None:
        if asked in self._in_flight:
            raise UsageError(f"the request id {asked!r} is in use by a call that is not answered yet")
        if len(self._in_flight) >= IN_FLIGHT:
            raise Busy(f"this connection has reached the limit of {IN_FLIGHT} running calls", retry_ms=100)
        arguments, credit = message.get("args"), None
        if isinstance(call, Stream):
            arguments, credit = take_credit(arguments)
        try:
            request = self._api.request(call, arguments, self._caller)
        except NoPermission as error:
            self._api.audit.write(call, arguments, self._caller, error.kind)
            raise
        request_in_flight = RequestInFlight(asked, scope(message), credit, self._put, self._outbox)
        self._in_flight[asked] = request_in_flight
        audit = functools.partial(self._api.audit.write, call, arguments, self._caller)
        if isinstance(call, Stream):
            run = functools.partial(call.run, request, request_in_flight)
            nursery.start_soon(self._run_request, request_in_flight, run, None, audit)
        else:
            run = functools.partial(call.run, request)
            nursery.start_soon(self._run_request, request_in_flight, run, call, audit)

    @trio.lowlevel.enable_ki_protection
    async def _run_request(
        self,
        request_in_flight: RequestInFlight,
        run: Callable[[], Awaitable[Any]],
        command: Command | None,
        audit: Callable[[str], None],
    ) -> None:
        """Runs one command or stream, sends its result, and passes the outcome to `audit`.

        The `command.then` hook also runs after a cancellation or a passed deadline, because the command had started.
        """
        outcome, began = Cancelled.kind, self._api.agent.now()
        then = None if command is None else command.then
        answer: Any = None
        try:
            with request_in_flight.scope:
                answer = await run()
            if request_in_flight.scope.cancelled_caught:
                early = request_in_flight.ended_early()
                outcome = early.kind
                self._fail(request_in_flight.request_id, early)
            else:
                outcome = "ok"
                self._put({"id": request_in_flight.request_id, "ok": answer or {}})
        except ShoalError as error:
            then, outcome = None, error.kind
            self._fail(request_in_flight.request_id, error)
        except Exception as error:
            then, outcome = None, Internal.kind
            log.exception("api.call_failed", request=request_in_flight.request_id)
            self._fail(request_in_flight.request_id, unexpected(error, _OUR_FAULT))
        finally:
            if command is not None:
                self._api.took(command.name, began)
            del self._in_flight[request_in_flight.request_id]
            audit(outcome)
            if then is not None:
                then(self._api.agent)

    async def _put_long(self, asked: RequestId, call: Query, answer: Later | Pages) -> None:
        """Sends an answer that is computed in a thread or comes in parts."""
        began = self._api.agent.now()
        try:
            if isinstance(answer, Later):
                found = await trio.to_thread.run_sync(
                    answer.compute, abandon_on_cancel=True, limiter=self._thread_limit
                )
            else:
                found = answer
            if isinstance(found, Pages):
                await self._put_parts(asked, found.parts)
            else:
                self._put({"id": asked, "ok": found})
        except ShoalError as error:
            self._fail(asked, error)
        except Exception as error:
            log.exception("api.call_failed", call=call.name)
            self._fail(asked, unexpected(error, _OUR_FAULT))
        self._api.took(call.name, began)

    async def _put_parts(self, asked: RequestId, parts: Iterator[Part]) -> None:
        more = True
        while more:
            await trio.lowlevel.checkpoint()
            await self._outbox.wait_for_space()
            more = await self._api.turns.take(self._caller.uid, lambda: self._put_part(asked, next(parts)))

    def _put_part(self, asked: RequestId, part: Part) -> bool:
        """Sends one part. Returns True when more follow."""
        message = {"id": asked, "more": True} if part.more else {"id": asked}
        if self._is_compact and isinstance(part.writer, NodeMaps):
            self._put({**message, "ok": part.head, "compact": part.writer.compact(part.items)})
        else:
            self._put({**message, "ok": {**part.head, part.name: []}}, list(map(part.writer.packed, part.items)))
        return part.more

    def _put(self, message: dict[str, Any], rows: Sequence[bytes] | None = None) -> None:
        try:
            frame = encode(message, REPLY_BYTES, rows)
        except BadArgument as error:
            raise TypeError("the answer cannot be sent") from error  # a fault of the agent, not of the caller
        self._outbox.put(frame)

    def _fail(self, asked: RequestId | None, error: ShoalError) -> None:
        self._api.count(error.kind)
        self._put({"id": asked, "err": error.to_wire()})

    def _broken(self, reason: str) -> None:
        if reason == "stalled":
            self._api.count("stalled clients")
        self._scope.cancel()
