"""One connection of the blocking client: sends requests, and reads replies in their order.

`client.Client` keeps a pool of them.
"""

from __future__ import annotations

import contextlib
import itertools
import socket

from ..errors import Unreachable, from_wire
from . import protocol
from .frames import REPLY_BYTES, FrameReader
from .late_imports import imported

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from typing import Any


class ClientConnection:
    """One blocking connection to the agent.

    `greeted`: the agent's `hello` message has arrived. `is_idle`: the last request is completely answered, so the
    connection can take another one. A new connection is not idle, because the agent closes unused new connections.
    """

    def __init__(self, path: str, timeout: float) -> None:
        self._path = path
        self._reader = FrameReader(REPLY_BYTES)
        self._last_id = 0
        self._socket = _connect(path, timeout)
        self.greeted: bool = False
        self.is_idle: bool = False
        self._has_received = False

    def close(self) -> None:
        self._socket.close()

    def shutdown(self) -> None:
        """Shuts the socket down to wake another thread that is blocked on it. That thread then closes the socket."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def is_open(self) -> bool:
        """Returns False if the agent has closed this idle connection. An idle socket is readable only in that case."""
        self._socket.settimeout(0)
        try:
            self._socket.recv(1, socket.MSG_PEEK)
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False

    def ask(self, call: str, args: Mapping[str, Any], timeout: float) -> dict[str, Any]:
        request = self._send(call, args, timeout, deadline_ms=protocol.milliseconds(timeout))
        pages = protocol.PageJoiner()
        while not self.is_idle:
            reply = self._reply(request)
            if "err" in reply and reply.get("id") == request:  # an error without an id ends the whole connection
                self.is_idle = True
            self.is_idle = pages.add(reply)
        return pages.answer

    def stream(self, call: str, args: Mapping[str, Any], timeout: float) -> Iterator[dict[str, Any]]:
        imported("shoal.agent.forks").guard_socket(self._socket)  # imported late: most commands have no stream
        request = self._send(call, {**args, "credit": protocol.CREDIT}, timeout)
        try:
            yield from self._events(request)
        except GeneratorExit:
            if call in protocol.HOLDING:
                self._finish()
            raise

    def _finish(self) -> None:
        """Waits until the agent has ended this connection's calls. In a forked child, the socket is already closed."""
        with contextlib.suppress(OSError):
            self._socket.settimeout(protocol.ENDING_SECONDS)
            self._socket.shutdown(socket.SHUT_WR)
            while self._socket.recv(protocol.RECEIVE_BYTES):
                pass

    def _events(self, request: int) -> Iterator[dict[str, Any]]:
        events = protocol.EventJoiner()
        for count in itertools.count(1):
            event = events.add(self._reply(request))
            if count % protocol.REFILL == 0:
                # An error here means that the connection ended. Received data is read first.
                with contextlib.suppress(OSError):
                    self._socket.sendall(self._request("credit", {"stream": request, "add": protocol.REFILL}))
            self._socket.settimeout(None)
            if event is not None:
                yield event

    def _send(self, call: str, args: Mapping[str, Any], timeout: float, **fields: int) -> int:
        frame = self._request(call, args, **fields)
        self._socket.settimeout(timeout + protocol.GRACE_S)
        self.is_idle = self._has_received = False
        try:
            self._socket.sendall(frame)
        except OSError as error:
            # The agent may have sent a reason before it closed, for example too many connections.
            self._raise_unread_error()
            raise self._ended() from error
        return self._last_id

    def _request(self, call: str, args: Mapping[str, Any], **fields: int) -> bytes:
        self._last_id += 1
        return protocol.request(self._last_id, call, args, **fields)

    def _reply(self, request: int) -> dict[str, Any]:
        """Returns the next reply to `request`. Skips replies to other requests, such as `credit`."""
        while True:
            message = self._message()
            if "hello" in message and not self.greeted:
                self.greeted, self._has_received = True, False  # the greeting is not a part of the reply
                protocol.check_hello(message)
                continue
            if message.get("id") in (request, None) or not {"ok", "err"} & message.keys():
                return message

    def _message(self) -> dict[str, Any]:
        while (message := self._reader.next_message()) is None:
            try:
                data = self._socket.recv(protocol.RECEIVE_BYTES)
            except TimeoutError as error:
                raise protocol.silent(self._path) from error
            except ConnectionError as error:
                raise self._ended() from error
            except OSError as error:
                raise Unreachable(f"the connection to the agent on {self._path} broke: {error.strerror}") from error
            if not data:
                raise self._ended()
            self._has_received = True
            self._reader.feed(data)
        return message

    def _ended(self) -> Unreachable:
        return protocol.lost(self._path, Unreachable if self._has_received else protocol.Gone)

    def _raise_unread_error(self) -> None:
        """Reads until the connection ends, and raises the agent's error if it sent one."""
        with contextlib.suppress(Unreachable):
            while "err" not in (message := self._message()):
                pass
            raise from_wire(message["err"])


def _connect(path: str, timeout: float) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connection.settimeout(timeout)
    try:
        connection.connect(path)  # unlike TCP, this fails at once if the backlog is full; the client tries again
    except (OSError, ValueError) as error:
        connection.close()
        raise protocol.unreachable(path, error) from error
    return connection
