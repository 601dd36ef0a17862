"""HTTP as a protocol for `socket.server.Server`.

The modules that speak HTTP are loaded for the first client, because many agents never have one.

`daemon.listeners` passes the protocol to the HTTP servers.
"""

from __future__ import annotations

import functools
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING

from ...callers.caller import Caller
from ...errors import ShoalError
from ..registry import Api
from ..socket.base_connection import BaseConnection
from ..socket.server import ServerProtocol

if TYPE_CHECKING:
    from .dispatch import HttpDispatch, MonitoringDispatch


def http(api: Api, *, loopback: bool) -> ServerProtocol:
    """Returns the protocol for a Unix socket, or for a loopback port."""

    def dispatch() -> HttpDispatch:
        from .dispatch import HttpDispatch

        return HttpDispatch(api, loopback=loopback)

    return _protocol("tcp" if loopback else "http", dispatch)


def monitoring(api: Api) -> ServerProtocol:
    """Returns the protocol for the port of `api.metrics`."""

    def dispatch() -> MonitoringDispatch:
        from .dispatch import MonitoringDispatch

        return MonitoringDispatch(api)

    return _protocol("metrics", dispatch)


def _protocol(name: str, make_dispatch: Callable[[], HttpDispatch | MonitoringDispatch]) -> ServerProtocol:
    dispatch = functools.cache(make_dispatch)

    def connection(sock: socket.socket, _api: Api, caller: Caller) -> BaseConnection:
        from .connection import HttpConnection

        return HttpConnection(sock, dispatch(), caller)

    return ServerProtocol(name, connection, _refusal)


def _refusal(error: ShoalError) -> bytes:
    """Returns the HTTP error response for a connection that is refused before its request is read."""
    from .faults import PROBLEM, fault_of, problem
    from .message import Exchange

    fault = fault_of(error)
    return Exchange().whole(fault.status, {"content-type": PROBLEM, **fault.headers}, problem(fault), close=True)
