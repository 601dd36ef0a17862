"""A running request: its cancellation and deadline, and the flow control of a stream."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import attrs
import trio

from ....capabilities.values.checks import either, integer, text
from ...client.protocol import LONGEST_SECONDS
from ...errors import BadArgument, Cancelled, DeadlinePassed, ShoalError
from ..arguments import Argument, check_arguments
from ..registry import Answer
from .outbox import Outbox

RequestId = int | str

# Limit of a request id in bytes: enough for a UUID.
_ID_BYTES = 64
# Limit of the credit, which keeps the sum an ordinary integer.
_CREDIT = 1 << 31

_ID = Argument("id", either(integer(0, (1 << 63) - 1), text(_ID_BYTES), int))
DEADLINE = Argument("deadline_ms", integer(1, LONGEST_SECONDS * 1000))
_FIRST_CREDIT = Argument("credit", integer(1, _CREDIT))
_CREDIT_ARGUMENTS = (Argument("stream", _ID.check), Argument("add", _FIRST_CREDIT.check))


@attrs.define(eq=False)
class RequestInFlight:
    """One running command or stream. For a stream, it is the `StreamSender`.

    `credit` None: no flow control.
    """

    request_id: RequestId
    scope: trio.CancelScope
    credit: int | None
    _put: Callable[[dict[str, Any]], None]
    _outbox: Outbox
    _cancelled: bool = False
    _more_credit: trio.Event = attrs.field(factory=trio.Event)

    async def send(self, answer: Answer) -> None:
        """Sends one answer of a stream when there is credit, then waits if the client does not read."""
        while self.credit == 0:
            self._more_credit = trio.Event()
            await self._more_credit.wait()
        if self.credit is not None:
            self.credit -= 1
        self._put({"id": self.request_id, "ok": answer, "more": True})
        await trio.lowlevel.checkpoint()
        await self._outbox.wait_for_space()

    def add_credit(self, frames: int) -> None:
        if self.credit is not None:
            self.credit = min(self.credit + frames, _CREDIT)
            self._more_credit.set()

    def cancel(self) -> None:
        self._cancelled = True
        self.scope.cancel()

    def ended_early(self) -> ShoalError:
        """Returns the error for an interrupted request: Cancelled if the client cancelled, else DeadlinePassed."""
        if self._cancelled:
            return Cancelled("the client cancelled the call")
        return DeadlinePassed("the deadline passed before there was an answer")


def request_id(message: Mapping[str, Any]) -> RequestId:
    """Returns the client's id of a request. Raises BadArgument."""
    if "id" not in message:
        raise BadArgument("a request needs an id: a whole number or a text", path="id")
    return _ID.parse(message["id"])


def scope(message: Mapping[str, Any]) -> trio.CancelScope:
    """Returns a scope with the deadline of the caller. Raises BadArgument."""
    given = message.get("deadline_ms")
    if given is None:
        return trio.CancelScope()
    milliseconds = DEADLINE.parse(given)
    return trio.CancelScope(deadline=trio.current_time() + milliseconds / 1000)


def take_credit(arguments: Any) -> tuple[Any, int | None]:
    """Returns a stream's arguments without its initial credit, and that credit."""
    if type(arguments).__name__ != "dict" or "credit" not in arguments:
        return arguments, None
    credit = _FIRST_CREDIT.parse(arguments["credit"])
    return {name: arguments[name] for name in arguments if name != "credit"}, credit


def add_credit(in_flight: Mapping[RequestId, RequestInFlight], arguments: object) -> Answer:
    """Answers `credit`: allows a stream to send more answers. Ignored for a stream that has ended."""
    checked = check_arguments(_CREDIT_ARGUMENTS, arguments)
    request_in_flight = in_flight.get(checked["stream"])
    if request_in_flight is not None:
        request_in_flight.add_credit(checked["add"])
    return {}


def cancel(in_flight: Mapping[RequestId, RequestInFlight], arguments: object) -> Answer:
    """Answers `cancel`: ends a command or stream. `found` is false if no request with this id was running."""
    checked = check_arguments((_ID,), arguments)
    request_in_flight = in_flight.get(checked["id"])
    if request_in_flight is not None:
        request_in_flight.cancel()
    return {"found": request_in_flight is not None}


# Calls about other requests of the same connection, which the server answers itself.
CONTROLS = {"credit": add_credit, "cancel": cancel}
