"""Opens the listening sockets of the local API when the agent starts, and creates a server for each.

There are up to four: a Unix socket for shoal's own protocol, a Unix socket for HTTP, a loopback port for HTTP, and a
port for metrics.
"""

import contextlib
import socket

import attrs

from ..api.http.loopback import TcpHttpListener, open_tcp_listener
from ..api.http.server_protocol import build_http_api_protocol, build_monitoring_protocol
from ..api.registry import Api
from ..api.socket.activation import ActivatedListener, listener_from_systemd_socket
from ..api.socket.listener import Listener, open_listener
from ..api.socket.server import Server
from ..config.config import Config
from ..errors import ShoalError


@attrs.frozen(kw_only=True)
class ApiListeners:
    """The listening sockets of the agent's API. A field is None if the configuration disables that socket."""

    local: Listener | ActivatedListener | None
    http: Listener | None
    loopback: TcpHttpListener | None
    metrics: TcpHttpListener | None

    @property
    def http_addresses(self) -> list[str]:
        """The addresses at which HTTP is served: a socket path, a loopback address with port, or both."""
        return [listener.path for listener in (self.http, self.loopback) if listener is not None]

    def create_servers(self, api: Api, config: Config) -> tuple[Server, ...]:
        """Returns a server for each listening socket: shoal's own protocol, HTTP, and metrics.

        The limits on clients apply to all these servers together, so each later server shares the limits of the first.
        """
        servers: list[Server] = []
        if self.local is not None:
            servers.append(Server(api, self.local, config.api.group_calls))
        # `group_calls` lists further API calls that the socket's Unix group may make. The loopback port gets none.
        for listener, group_calls in ((self.http, config.api.group_calls), (self.loopback, ())):
            if listener is not None:
                protocol = build_http_api_protocol(api, loopback=listener is self.loopback)
                first_server = servers[0] if servers else None
                servers.append(Server(api, listener, group_calls, protocol=protocol, share_limits_with=first_server))
        if self.metrics is not None:
            protocol = build_monitoring_protocol(api)
            first_server = servers[0] if servers else None
            servers.append(Server(api, self.metrics, protocol=protocol, share_limits_with=first_server))
        return tuple(servers)


def open_listeners(
    config: Config, cleanup: contextlib.ExitStack, activated_socket: socket.socket | None = None
) -> ApiListeners:
    """Opens the API's configured listening sockets, and registers them with `cleanup` to be closed.

    If systemd has passed in `activated_socket`, a duplicate of it serves as the main Unix socket.

    Raises:
        ShoalError: a socket or port is in use by another agent, or cannot be opened.
    """
    api = config.api
    local = None
    if activated_socket is not None:
        local = listener_from_systemd_socket(activated_socket, api.socket, api.group)
    elif api.socket:
        local = open_listener(api.socket, api.group, makes_directory=not config.names_socket)
    if local is not None:
        cleanup.callback(local.close)

    http_listener = None
    if api.http_socket:
        http_listener = _open_http_unix_socket(config)
        cleanup.callback(http_listener.close)

    loopback = None
    if api.http is not None:
        loopback = open_tcp_listener(api.http)
        cleanup.callback(loopback.close)

    metrics = None
    if api.metrics is not None:
        metrics = open_tcp_listener(api.metrics, "metrics")
        cleanup.callback(metrics.close)
    return ApiListeners(local=local, http=http_listener, loopback=loopback, metrics=metrics)


def _open_http_unix_socket(config: Config) -> Listener:
    """Opens the Unix socket for HTTP. Creates the socket's directory only if the default path is used."""
    is_custom_path = config.names_socket or "api.http_socket" in config.origins
    try:
        return open_listener(config.api.http_socket, config.api.group, makes_directory=not is_custom_path)
    except ShoalError as error:
        if error.hint is not None:
            error.hint = error.hint.replace("--socket", "--http-socket")
        raise
