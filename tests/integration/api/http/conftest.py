"""Fixtures that serve the API of a fake agent over HTTP, and a low-level HTTP client for it."""

import contextlib
import json

import h11
import pytest
import structlog
import trio
from shoal.agent.api.calls.table import api_for
from shoal.agent.api.http import loopback
from shoal.agent.api.http.server_protocol import build_http_api_protocol
from shoal.agent.api.socket.listener import open_listener
from shoal.agent.api.socket.server import Server

# The test client's read timeout in seconds, which is longer than any of the server's connection timeouts. Under trio's
# `autojump_clock`, the wait takes no real time.
PATIENCE = 100.0


class HttpClient:
    """An HTTP client built on h11, which can also send raw bytes to test malformed requests."""

    def __init__(self, stream, host):
        self.stream = stream
        self.host = host
        self.http = h11.Connection(h11.CLIENT)

    async def raw(self, data):
        await self.stream.send_all(data)

    async def rest(self):
        """Returns all bytes until the server closes the connection."""
        received = b""
        with trio.fail_after(PATIENCE):
            while data := await self.stream.receive_some(1 << 16):
                received += data
        return received

    async def send(self, method, target, body=b"", **headers):
        """Sends an HTTP request without validating it. In a header's keyword, each `_` becomes `-`."""
        head = {"host": self.host, **headers}
        if body:
            head.setdefault("content-length", str(len(body)))
        lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in head.items())
        await self.raw(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + body)
        # h11 parses a response only after it has seen a request. The real request bypassed h11, which would reject the
        # invalid URLs of some tests, so give h11 a dummy request.
        self.http.send(h11.Request(method=method, target="/", headers=[("host", self.host)]))
        self.http.send(h11.EndOfMessage())

    async def event(self):
        """Returns the next h11 event from the server, such as the response headers or a piece of the body."""
        with trio.fail_after(PATIENCE):
            while (event := self.http.next_event()) is h11.NEED_DATA:
                self.http.receive_data(await self.stream.receive_some(1 << 16))
            return event

    async def receive(self):
        """Returns the status code, the headers and the body of the next HTTP response."""
        head = await self.event()
        body = b""
        while isinstance(event := await self.event(), h11.Data):
            body += event.data
        if self.http.our_state is h11.DONE and self.http.their_state is h11.DONE:
            self.http.start_next_cycle()
        return head.status_code, {name.decode(): value.decode() for name, value in head.headers}, body

    async def ask(self, method, target, arguments=None, **headers):
        """Sends a request with `arguments` as its JSON body. Returns the response's status and decoded JSON."""
        body = b"" if arguments is None else json.dumps(arguments).encode()
        await self.send(method, target, body, **headers)
        status, _, response_body = await self.receive()
        return status, json.loads(response_body)


@pytest.fixture
def http_path(tmp_path):
    return str(tmp_path / "http.sock")


@pytest.fixture
async def http_api(nursery, backend, http_path):
    """Serves the API of a fake agent over HTTP, on a Unix socket and on a loopback TCP port.

    Yields the API object, with two added attributes: `port` is the TCP port, and `logs` is the list of captured log
    entries.
    """
    api = api_for(backend)
    tcp_listener = loopback.open_tcp_listener(("127.0.0.1", 0))
    api.port = tcp_listener.sock.getsockname()[1]
    with structlog.testing.capture_logs() as logs:
        api.logs = logs
        unix_listener = open_listener(http_path, "no-such-group")
        await nursery.start(Server(api, unix_listener, protocol=build_http_api_protocol(api, loopback=False)).run)
        await nursery.start(Server(api, tcp_listener, protocol=build_http_api_protocol(api, loopback=True)).run)
        yield api


@pytest.fixture
def http_client(http_api, http_path):
    """Returns a function that opens an HTTP client for `async with`, over the Unix socket (the default) or TCP."""

    @contextlib.asynccontextmanager
    async def http_client(transport="unix"):
        if transport == "unix":
            stream = await trio.open_unix_socket(http_path)
        else:
            stream = await trio.open_tcp_stream("127.0.0.1", http_api.port)
        async with stream:
            yield HttpClient(stream, "localhost")

    return http_client
