"""One HTTP client: its requests, their answers, and the limits for slow clients.

Requests on one connection are answered one after the other, also pipelined ones. A client that closes its sending side
still gets its answers. For one client, the agent holds at most one request, `outbox.HELD_BYTES` of answers, and one
stream.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any

import structlog
import trio

from ...errors import BadFrame, Busy, Cancelled, DeadlinePassed, Internal, NoPermission, ShoalError, unexpected
from ..caller import Caller
from ..registry import Answer, Command, Later, Query, Request, Stream
from ..shares import Hold
from ..socket.outbox import Outbox
from .bodies import JSON, JsonLines, ServerSentEvents, StreamText, pieces
from .dispatch import HttpDispatch, RoutedCall, StaticAnswer
from .faults import PROBLEM, HttpFault, fault_of, malformed, problem
from .loopback import UNKNOWN_UID
from .message import Exchange, HttpRequest, header_list

log: structlog.typing.FilteringBoundLogger = structlog.get_logger("shoal.api")

# Limit in seconds of an idle connection. It costs a descriptor and two tasks.
IDLE_SECONDS = 60.0
# Limits in seconds for the headers from their first byte, and then for the body.
HEAD_SECONDS = 10.0
BODY_SECONDS = 30.0
# Limit in seconds for a command after its client closed the sending side, which looks the same as a disconnect.
ENDED_SECONDS = 60.0
# Seconds between two heartbeats on a stream. Proxies and browsers give up after a minute or two. If the client is gone,
# sending the second heartbeat fails.
BEAT_SECONDS = 15.0
# Limits in seconds and bytes for reading from a client after the last answer. Without reading, the system would reset
# the connection, and the answer could be lost.
LINGER_SECONDS = 2.0
LINGER_BYTES = 1 << 20

_LIMITS = {"idle": IDLE_SECONDS, "head": HEAD_SECONDS, "body": BODY_SECONDS}
_RECEIVE_BYTES = 64 << 10
_NO_MEMORY = "the incomplete requests of this user need too much memory"
_OUR_FAULT = "the agent failed to handle this request; its log has the details"
_COMMON = {
    "cache-control": "no-store",
    "x-content-type-options": "nosniff",
    "cross-origin-resource-policy": "same-origin",
}


class HttpConnection:
    """One client: a task that reads and answers, and one that writes what the socket did not accept at once."""

    def __init__(
        self, sock: socket.socket, dispatch: HttpDispatch, caller: Caller, thread_limit: trio.CapacityLimiter
    ) -> None:
        self._sock = sock
        self._dispatch = dispatch
        self._api = dispatch.api
        self._caller = caller
        self._thread_limit = thread_limit
        self._exchange = Exchange()
        self._outbox = Outbox(sock, self._broken, Hold(dispatch.api.memory, caller.uid))
        self._held = Hold(dispatch.api.memory, caller.uid)
        self._scope = trio.CancelScope()
        self._has_begun = False
        """True while an answer is being sent. An error can then only close the connection."""

    async def run(self) -> None:
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._outbox.run)
                    if await self._serve():
                        await self._outbox.drained()
                        await self._linger()
                    nursery.cancel_scope.cancel()
        finally:
            self._outbox.close()
            self._held.become(0)
            # Break the reference cycle with the outbox now, so that both buffers are freed at once.
            del self._outbox, self._exchange

    async def _serve(self) -> bool:
        """Answers requests until there are no more. Returns True if the client is there to receive the last answer."""
        while True:
            try:
                request = await self._next_request()
            except HttpFault as fault:
                self._fail(fault, close=True)
                return True
            if request is None:
                return self._exchange.ended
            await self._answer(request)
            if self._has_begun:
                return False
            await self._outbox.wait_for_space()
            if not self._exchange.next_cycle():
                return True
            if self._exchange.pending:
                await trio.lowlevel.checkpoint()

    async def _next_request(self) -> HttpRequest | None:
        """Returns the next request; None when the client sends no more, or was idle for too long."""
        stage = ""
        with trio.CancelScope() as waiting:
            while (request := await self._api.turns.take(self._caller.uid, self._exchange.next_request)) is None:
                if not self._held.become(self._exchange.held):
                    raise HttpFault(HTTPStatus.SERVICE_UNAVAILABLE, Busy(_NO_MEMORY, retry_ms=1000))
                if self._exchange.ended:
                    return None
                if self._exchange.wants_continue:
                    self._outbox.put(self._exchange.send_continue())
                if self._exchange.stage != stage:
                    stage = self._exchange.stage
                    waiting.deadline = trio.current_time() + _LIMITS[stage]
                if not await self._receive():
                    return None
            return request
        if stage == "idle":
            return None
        self._api.count("slow requests")
        raise malformed(
            f"the {stage} of a request must arrive within {_LIMITS[stage]:.0f} s", HTTPStatus.REQUEST_TIMEOUT
        )

    async def _receive(self) -> bool:
        """Reads from the client. Returns False when the connection is broken."""
        await trio.lowlevel.wait_readable(self._sock)
        try:
            self._exchange.feed(self._sock.recv(_RECEIVE_BYTES))
        except BlockingIOError:
            pass
        except OSError:
            return False
        return True

    async def _answer(self, request: HttpRequest) -> None:
        try:
            asked = self._dispatch.asked(request)
            if isinstance(asked, StaticAnswer):
                self._send(asked.status, asked.headers, asked.body)
                return
            await self._answer_call(asked, request)
        except HttpFault as fault:
            self._fail(fault)
        except ShoalError as error:
            self._fail(fault_of(error))
        except Exception as error:
            log.exception("api.call_failed", path="/".join(request.path)[:200])
            self._fail(fault_of(unexpected(error, _OUR_FAULT)))

    async def _answer_call(self, asked: RoutedCall, http: HttpRequest) -> None:
        call = asked.call
        self._api.count(call.name)
        try:
            request = self._api.request(call, asked.arguments, self._caller)
        except NoPermission as error:
            if not isinstance(call, Query):
                self._api.audit.write(call, asked.arguments, self._caller, error.kind)
            if self._caller.uid == UNKNOWN_UID:
                error.hint = "the TCP port allows only reading: use the HTTP socket of the agent, or the command line"
            raise
        if isinstance(call, Query):
            await self._answer_query(call, request)
        elif isinstance(call, Command):
            await self._answer_command(call, request, asked)
        else:
            is_sse = ServerSentEvents.media_type in header_list(http.headers.get("accept", ""))
            await self._answer_stream(call, request, ServerSentEvents() if is_sse else JsonLines(), http)

    async def _answer_query(self, call: Query, request: Request) -> None:
        began = self._api.agent.now()
        answer = await self._api.turns.take(self._caller.uid, lambda: call.run(request))
        if isinstance(answer, Later):
            answer = await trio.to_thread.run_sync(answer.compute, abandon_on_cancel=True, limiter=self._thread_limit)
        parts = pieces(answer)
        body, following = await self._api.turns.take(self._caller.uid, lambda: (next(parts), next(parts, None)))
        if following is None:
            self._send(HTTPStatus.OK, {"content-type": JSON}, body)
            self._api.took(call.name, began)
            return
        self.begin_stream({"content-type": JSON})
        for part in (body, following):
            self._outbox.put(self._exchange.part(part))
        while (part := await self._api.turns.take(self._caller.uid, lambda: next(parts, None))) is not None:
            await trio.lowlevel.checkpoint()
            await self._outbox.wait_for_space()
            self._outbox.put(self._exchange.part(part))
        self._end()
        self._api.took(call.name, began)

    async def _answer_command(self, call: Command, request: Request, asked: RoutedCall) -> None:
        """Runs a command, answers it, and writes the audit log.

        The `call.then` hook also runs after a disconnect or a passed deadline, because the command had started.
        """
        outcome, then, began = Cancelled.kind, call.then, self._api.agent.now()
        try:
            with asked.scope as scope:
                answer: Answer = await self._beside(self._give_up_when_ended, lambda: call.run(request)) or {}
                self._send(HTTPStatus.OK, {"content-type": JSON}, b"".join(pieces(answer)))
                outcome = "ok"
            if scope.cancelled_caught:
                outcome = DeadlinePassed.kind
                self._fail(fault_of(DeadlinePassed("the deadline passed before there was an answer")))
        except ShoalError as error:
            then, outcome = None, error.kind
            raise
        except Exception:
            then, outcome = None, Internal.kind
            raise
        finally:
            self._api.took(call.name, began)
            self._api.audit.write(call, asked.arguments, self._caller, outcome)
            if then is not None:
                then(self._api.agent)

    async def _answer_stream(self, call: Stream, request: Request, text: StreamText, http: HttpRequest) -> None:
        if http.wants_head:
            self._send(HTTPStatus.OK, {"content-type": text.media_type}, b"")
            return
        sender = _HttpStreamSender(self, text)
        with self._api.audit.around(call, request.given, self._caller):
            await self._beside(sender.beat, lambda: call.run(request, sender))
        if self._has_begun:
            self._end()

    async def _beside(self, helper: Callable[[], Awaitable[None]], run: Callable[[], Awaitable[Any]]) -> Any:
        """Awaits `run` while `helper` runs in a task, then cancels `helper`. Errors of `run` are raised unwrapped."""
        answer, failure = None, None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(helper)
            try:
                answer = await run()
            except Exception as error:  # noqa: BLE001 - raised again outside of the nursery, which would wrap it
                failure = error
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure
        return answer

    async def has_ended(self) -> bool:
        """Waits until the client sends no more. Returns False when it sends another request."""
        while True:
            await trio.lowlevel.wait_readable(self._sock)
            try:
                return not self._sock.recv(1, socket.MSG_PEEK)
            except BlockingIOError:
                continue
            except OSError:
                self._scope.cancel()
                return True

    @trio.lowlevel.enable_ki_protection
    async def _give_up_when_ended(self) -> None:
        if await self.has_ended():
            await trio.sleep(ENDED_SECONDS)
            self._scope.cancel()

    async def _linger(self) -> None:
        """Closes the connection: stops sending, and reads for a moment what the client still sends."""
        with contextlib.suppress(OSError), trio.move_on_after(LINGER_SECONDS):
            self._sock.shutdown(socket.SHUT_WR)
            for _ in range(LINGER_BYTES // _RECEIVE_BYTES):
                await trio.lowlevel.wait_readable(self._sock)
                with contextlib.suppress(BlockingIOError):
                    if not self._sock.recv(_RECEIVE_BYTES):
                        return

    async def put_in_stream(self, data: bytes) -> None:
        """Sends a part of a stream, then waits if the client does not read."""
        self._outbox.put(self._exchange.part(data))
        await trio.lowlevel.checkpoint()
        await self._outbox.wait_for_space()

    def begin_stream(self, headers: Mapping[str, str]) -> None:
        self._has_begun = True
        self._outbox.put(self._exchange.begin(HTTPStatus.OK, {**_COMMON, **headers}))

    def _end(self) -> None:
        self._outbox.put(self._exchange.end())
        self._has_begun = False

    def _send(self, status: int, headers: Mapping[str, str], body: bytes, *, close: bool = False) -> None:
        self._outbox.put(self._exchange.whole(status, {**_COMMON, **headers}, body, close=close))

    def _fail(self, fault: HttpFault, *, close: bool = False) -> None:
        """Answers with an error. If an answer has begun, closes the connection, which the client notices."""
        self._api.count(fault.error.kind)
        if self._has_begun:
            return
        headers = {"content-type": PROBLEM, **fault.headers}
        self._send(fault.status, headers, problem(fault), close=close or isinstance(fault.error, BadFrame))

    def _broken(self, reason: str) -> None:
        if reason == "stalled":
            self._api.count("stalled clients")
        self._scope.cancel()


class _HttpStreamSender:
    """The `StreamSender` for HTTP. The response begins with the first event, so an earlier error has its own status."""

    def __init__(self, connection: HttpConnection, text: StreamText) -> None:
        self._connection = connection
        self._text = text
        self._begun = trio.Event()

    async def send(self, answer: Answer) -> None:
        if not self._begun.is_set():
            self._begun.set()
            self._connection.begin_stream({"content-type": self._text.media_type})
        await self._connection.put_in_stream(self._text.event(answer))

    @trio.lowlevel.enable_ki_protection
    async def beat(self) -> None:
        """Sends heartbeats on the stream, so that a failed write reveals a dead connection.

        In JSON lines a heartbeat is an empty line, which some readers reject. So in that format, only clients that have
        closed their sending side get heartbeats. For other clients, a read reveals the disconnect.
        """
        if not self._text.always_beats and not await self._connection.has_ended():
            return
        await self._begun.wait()
        while True:
            await trio.sleep(BEAT_SECONDS)
            await self._connection.put_in_stream(self._text.beat)
