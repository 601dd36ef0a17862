"""`KeptResponses`: lets a client reuse its responses to `find` and `members` until the agent announces a change.

A client that asks often opens a *notice channel*: a further connection, which it names by a random id. A query with
that id in its field `keep` makes the agent promise one notice. The agent writes the notice *before* its view changes,
and so before anybody can learn of the change. A killed agent closes the channel. So a kept response is current for as
long as the channel has nothing to read.

The channel carries no replies behind which a notice could wait, and is only polled. So it needs no event loop, and
works alike for threads, asyncio and trio, whatever the client's other connections are doing.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from _thread import allocate_lock
from collections.abc import Mapping
from typing import Any

from ..forks import close_socket_in_children
from ..late_imports import lazy_import
from ..protocol.frames import REQUEST_BYTES, encode
from .gevent_sockets import select_socket_class
from .protocol import encode_request
from .requests import convert_response

KEPT_CALLS = frozenset({"find", "members"})
# Seconds after which all responses are dropped. This bounds their memory, how long a frozen agent goes unnoticed, and
# how late a node loses its rank when its load reports stop.
KEEP_SECONDS = 0.25
# Seconds between two attempts to open a channel, which an agent may refuse or close.
_REOPEN_SECONDS = 1.0
_READ_BYTES = 4096

# For each encoded query: the time at which its response arrived, and the response.
_Responses = dict[bytes, tuple[float, dict[str, Any]]]


class KeptResponses:
    """The responses that one client may reuse. Threads may share it, and a forked child starts afresh."""

    def __init__(self, socket_path: str) -> None:
        self._socket_path = socket_path
        self._pid = os.getpid()
        self._lock = allocate_lock()
        self._channel: socket.socket | None = None
        self._channel_id = ""
        self._responses: _Responses = {}
        """Replaced, and never cleared: a response that was asked for before a notice ends up in the old dict."""
        self._asked_at = self._drop_at = self._may_open_at = float("-inf")

    def __del__(self) -> None:
        self._close_channel()

    def close(self) -> None:
        self._reset_after_fork()
        with self._lock:
            self._may_open_at = float("inf")
            self._close_channel()

    def look_up(self, call: str, args: Mapping[str, Any]) -> KeptQuery:
        """Begins one of the `KEPT_CALLS`. Unless the result `is_answered`, send the query, and pass it the response."""
        self._reset_after_fork()
        key = encode({call: args}, REQUEST_BYTES)
        with self._lock:
            now = time.monotonic()
            # A notice would only cost time if the next query comes too late to reuse the response.
            asks_often, self._asked_at = now - self._asked_at < KEEP_SECONDS, now
            self._read_notices()
            if now >= self._drop_at:
                self._responses, self._drop_at = {}, now + KEEP_SECONDS
            return KeptQuery(self, call, key, self._responses, {"keep": self._channel_id} if asks_often else {})

    def _read_notices(self) -> None:
        """Drops the responses if the channel has anything to read, or has ended."""
        if self._channel is None:
            return
        # Drop the responses first. An interruption between the read and a later drop would lose the notice.
        responses, self._responses = self._responses, {}
        try:
            if self._channel.recv(_READ_BYTES):
                return
        except BlockingIOError:
            self._responses = responses
            return
        except OSError as error:
            if error.errno is None:  # raised by a signal handler of the program
                raise
        self._close_channel()

    def open_channel(self) -> None:
        """Opens the channel, unless it is open. Never waits. After a failure, queries simply go on to ask the agent."""
        with self._lock, contextlib.suppress(OSError):
            now = time.monotonic()
            if self._channel is not None or now < self._may_open_at:
                return
            self._may_open_at = now + _REOPEN_SECONDS
            self._channel_id = os.urandom(16).hex()
            # If a step fails, the next poll fails too, and closes the socket.
            self._channel = close_socket_in_children(select_socket_class()(socket.AF_UNIX, socket.SOCK_STREAM))
            self._channel.setblocking(False)
            self._channel.connect(self._socket_path)
            self._channel.send(encode_request(0, "notices", {"channel": self._channel_id}))

    def _close_channel(self) -> None:
        channel, self._responses, self._channel, self._channel_id = self._channel, {}, None, ""
        if channel is not None:
            channel.close()

    def _reset_after_fork(self) -> None:
        """Leaves the channel to the parent process. Two readers would take each other's notices."""
        if self._pid != os.getpid():
            self._lock = allocate_lock()
            self._close_channel()
            self._pid = os.getpid()


class KeptQuery:
    """One query on its way through `KeptResponses`. `request_fields` are to be added to its request."""

    __slots__ = ("_call", "_kept", "_key", "_owner", "_responses", "request_fields")

    def __init__(
        self, owner: KeptResponses, call: str, key: bytes, responses: _Responses, request_fields: dict[str, str]
    ) -> None:
        self._owner, self._call, self._key, self._responses = owner, call, key, responses
        self._kept = responses.get(key)
        self.request_fields: dict[str, str] = request_fields

    @property
    def is_answered(self) -> bool:
        return self._kept is not None

    def reused_result(self) -> Any:
        """Returns the result of the kept response, whose ages have grown since it arrived."""
        assert self._kept is not None  # noqa: S101 - only for a query that is answered
        arrived_at, response = self._kept
        return self._build_result(response, time.monotonic() - arrived_at)

    def result_of(self, response: dict[str, Any]) -> Any:
        """Returns the result of the agent's compact response, and keeps the response if the agent promises a notice."""
        result = self._build_result(response, 0.0)
        # `keep` is false if the agent would make its promise, but knows no such channel. An older agent omits it.
        if response.get("keep"):
            self._responses[self._key] = time.monotonic(), response
        elif "keep" in response:
            self._owner.open_channel()
        return result

    def _build_result(self, response: dict[str, Any], age_s: float) -> Any:
        build = lazy_import("shoal.agent.client.shared_nodes").build_result
        return convert_response(lambda each: build(self._call, each, age_s), response)
