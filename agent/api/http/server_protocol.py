"""HTTP as a protocol for `socket.server.Server`.

The modules that speak HTTP are loaded for the first client, because many agents never have one.

`daemon.listeners` passes the protocol to the HTTP servers.
"""

from __future__ import annotations

import functools
import socket
from typing import TYPE_CHECKING

from ...errors import ShoalError
from ..caller import Caller
from ..registry import Api
from ..socket.base_connection import BaseConnection
from ..socket.server import ServerProtocol

if TYPE_CHECKING:
    from .dispatch import HttpDispatch


def http(api: Api, *, loopback: bool) -> ServerProtocol:
    """Returns the protocol for a Unix socket, or for a loopback port."""

    @functools.cache
    def dispatch() -> HttpDispatch:
        from .dispatch import HttpDispatch

        return HttpDispatch(api, loopback=loopback)

    def connection(sock: socket.socket, _api: Api, caller: Caller) -> BaseConnection:
        from .connection import HttpConnection

        return HttpConnection(sock, dispatch(), caller)

    return ServerProtocol("tcp" if loopback else "http", connection, _refusal)


def _refusal(error: ShoalError) -> bytes:
    """Returns the HTTP error response for a connection that is refused before its request is read."""
    from .faults import PROBLEM, fault_of, problem
    from .message import Exchange

    fault = fault_of(error)
    return Exchange().whole(fault.status, {"content-type": PROBLEM, **fault.headers}, problem(fault), close=True)
