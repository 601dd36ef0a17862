"""Adapts the HTTP implementation to the agent's generic socket server, `socket.server.Server`.

The modules that implement HTTP are imported only when the first client connects, because many agents never have an HTTP
client. The module `daemon.listeners` passes these protocol objects to the servers.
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
    from .dispatch import HttpApiRouter, MonitoringRouter


def build_http_api_protocol(api: Api, *, loopback: bool) -> ServerProtocol:
    """Returns the protocol that serves the HTTP API: on the loopback TCP port if `loopback`, else on a Unix socket."""

    def create_router() -> HttpApiRouter:
        from .dispatch import HttpApiRouter

        return HttpApiRouter(api, loopback=loopback)

    return _build_server_protocol("tcp" if loopback else "http", create_router)


def build_monitoring_protocol(api: Api) -> ServerProtocol:
    """Returns the protocol that serves metrics and health checks on the metrics port (setting `api.metrics`)."""

    def create_router() -> MonitoringRouter:
        from .dispatch import MonitoringRouter

        return MonitoringRouter(api)

    return _build_server_protocol("metrics", create_router)


def _build_server_protocol(name: str, create_router: Callable[[], HttpApiRouter | MonitoringRouter]) -> ServerProtocol:
    """Returns an HTTP server protocol whose connections share one router, created when the first client connects."""
    get_router = functools.cache(create_router)

    def create_connection(sock: socket.socket, _api: Api, caller: Caller) -> BaseConnection:
        from .connection import HttpConnection

        return HttpConnection(sock, get_router(), caller)

    return ServerProtocol(name, create_connection, _encode_connection_refusal)


def _encode_connection_refusal(error: ShoalError) -> bytes:
    """Returns the HTTP error response for a connection that is refused before its request is read."""
    from .faults import PROBLEM_MEDIA_TYPE, encode_problem_details, error_to_http_fault
    from .message import HttpServerCodec

    fault = error_to_http_fault(error)
    return HttpServerCodec().encode_response(
        fault.status, {"content-type": PROBLEM_MEDIA_TYPE, **fault.headers}, encode_problem_details(fault), close=True
    )
