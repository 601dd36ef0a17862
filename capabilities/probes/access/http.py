"""One HTTP request to a process on this machine, over TCP or a Unix socket, with limits on time and size.

Probes call it as `facades.http` and `facades.http_post`. It must never look up a host name.
"""

from __future__ import annotations

import json
import socket
import time
import urllib.parse

import attrs
import h11

# Timeout of a request in seconds. It is short, because the server is local and a hanging one delays the detection.
ANSWER_SECONDS = 0.5
# The same for a POST, for which the server reads a file.
POST_SECONDS = 2.0
# Limit of an answer in bytes, ample for the list of loaded models. Without it, a local server could fill the memory.
ANSWER_BYTES = 1024 * 1024


@attrs.frozen
class HttpAnswer:
    """A reply: status, JSON body (or None), and whether a process of this machine sent it."""

    status: int
    json: object = None
    local: bool = True


def get(url: str, seconds: float = ANSWER_SECONDS) -> HttpAnswer:
    """Requests `http://address:port/path` or `unix:/socket:/path`. The address must be `localhost` or numeric.

    Raises OSError when there is no HTTP answer in time, and ValueError for an invalid URL.
    """
    return _send_request(url, None, seconds)


def post(url: str, body: object) -> HttpAnswer:
    """Like `get`, but sends `body` as JSON."""
    return _send_request(url, json.dumps(body).encode(), POST_SECONDS)


def _send_request(url: str, sent: bytes | None, seconds: float) -> HttpAnswer:
    deadline = time.monotonic() + seconds
    family, address = _socket_address(url)
    with socket.socket(family, socket.SOCK_STREAM) as connection:
        connection.settimeout(seconds)
        connection.connect(address)
        # Connect first: the agent imports h11 at its first use, and on most machines no server listens.
        peer = h11.Connection(h11.CLIENT)
        local = _is_peer_local(connection)
        connection.sendall(_encode_request(peer, url, sent))
        try:
            status, body = _read_response(peer, connection, deadline)
        except h11.RemoteProtocolError as error:
            raise OSError(f"the answer is not HTTP: {error}") from None
    return HttpAnswer(status=status, json=_parse_json(body), local=local)


def _encode_request(peer: h11.Connection, url: str, body: bytes | None) -> bytes:
    path, host = _path_and_host(url)
    # Without Max-Forwards, `shoal proxy` on an engine's port would pass for that engine, with another node's models.
    headers = [("Host", host), ("Accept", "application/json"), ("Connection", "close"), ("Max-Forwards", "0")]
    if body is not None:
        headers += [("Content-Type", "application/json"), ("Content-Length", str(len(body)))]
    try:
        request = peer.send(h11.Request(method="GET" if body is None else "POST", target=path, headers=headers))
    except (h11.LocalProtocolError, UnicodeEncodeError) as error:
        raise ValueError(f"{url!r} is not a URL: {error}") from None
    return request + (peer.send(h11.Data(data=body)) if body else b"") + peer.send(h11.EndOfMessage())


def _read_response(peer: h11.Connection, connection: socket.socket, deadline: float) -> tuple[int, bytes]:
    """Reads a whole answer; returns its status and body."""
    parts: list[bytes] = []
    status = size = 0
    while size <= ANSWER_BYTES:
        event = peer.next_event()
        if event is h11.NEED_DATA:
            left = deadline - time.monotonic()
            if left <= 0:
                raise TimeoutError("the server did not finish its answer in time")
            connection.settimeout(left)
            peer.receive_data(connection.recv(65536))
        elif isinstance(event, h11.Response):
            status = event.status_code
        elif isinstance(event, h11.Data):
            parts.append(bytes(event.data))
            size += len(event.data)
        elif isinstance(event, h11.EndOfMessage | h11.ConnectionClosed):
            return status, b"".join(parts)
    raise OSError(f"the answer is larger than the limit of {ANSWER_BYTES} bytes")


def _socket_address(url: str) -> tuple[socket.AddressFamily, str | tuple[str, int]]:
    """Returns the address to connect to.

    Host names are refused, because a DNS lookup uses the network and can take long.
    """
    if url.startswith("unix:"):
        return socket.AF_UNIX, url.split(":", 2)[1]
    parts = urllib.parse.urlsplit(url)
    host = parts.hostname or "localhost"
    port = parts.port or 80
    if host == "localhost":
        return socket.AF_INET, ("127.0.0.1", port)
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, host)
        except (OSError, ValueError):
            continue
        return family, (host, port)
    raise OSError(f"expected localhost or an IP address, got {host}")


def _path_and_host(url: str) -> tuple[str, str]:
    """Returns the request path and the Host header."""
    if url.startswith("unix:"):
        return url.split(":", 2)[2], "localhost"
    parts = urllib.parse.urlsplit(url)
    return urllib.parse.quote(parts.path or "/"), parts.netloc


def _is_peer_local(connection: socket.socket) -> bool:
    if connection.family not in (socket.AF_INET, socket.AF_INET6):
        return True
    return connection.getsockname()[0] == connection.getpeername()[0]


def _parse_json(body: bytes) -> object:
    try:
        return json.loads(body)
    except (ValueError, RecursionError):
        return None
