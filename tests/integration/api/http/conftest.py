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

# Longer than any time limit of a connection. With the `autojump_clock` this takes no real time.
PATIENCE = 100.0


class HttpClient:
    """An HTTP client on h11, which can also send raw bytes."""

    def __init__(self, stream, host):
        self.stream = stream
        self.host = host
        self.http = h11.Connection(h11.CLIENT)

    async def raw(self, data):
        await self.stream.send_all(data)

    async def rest(self):
        """Returns all bytes until the server closes the connection."""
        found = b""
        with trio.fail_after(PATIENCE):
            while data := await self.stream.receive_some(1 << 16):
                found += data
        return found

    async def send(self, method, target, body=b"", **headers):
        head = {"host": self.host, **headers}
        if body:
            head.setdefault("content-length", str(len(body)))
        lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in head.items())
        await self.raw(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + body)
        # Tests may send invalid targets, which h11 would reject. So h11 only records that a request was sent.
        self.http.send(h11.Request(method=method, target="/", headers=[("host", self.host)]))
        self.http.send(h11.EndOfMessage())

    async def event(self):
        with trio.fail_after(PATIENCE):
            while (event := self.http.next_event()) is h11.NEED_DATA:
                self.http.receive_data(await self.stream.receive_some(1 << 16))
            return event

    async def receive(self):
        """Returns status, headers and body of the next answer."""
        head = await self.event()
        body = b""
        while isinstance(event := await self.event(), h11.Data):
            body += event.data
        if self.http.our_state is h11.DONE and self.http.their_state is h11.DONE:
            self.http.start_next_cycle()
        return head.status_code, {name.decode(): value.decode() for name, value in head.headers}, body

    async def ask(self, method, target, arguments=None, **headers):
        """Sends a request. Returns the status and the decoded JSON of the answer."""
        body = b"" if arguments is None else json.dumps(arguments).encode()
        await self.send(method, target, body, **headers)
        status, _, answer = await self.receive()
        return status, json.loads(answer)


@pytest.fixture
def http_path(tmp_path):
    return str(tmp_path / "http.sock")


@pytest.fixture
async def http_api(nursery, backend, http_path):
    """Serves the API of the fake backend by HTTP, on a Unix socket and on the TCP port `http_api.port`."""
    api = api_for(backend)
    port = loopback.open_tcp_listener(("127.0.0.1", 0))
    api.port = port.sock.getsockname()[1]
    with structlog.testing.capture_logs() as logs:
        api.logs = logs
        await nursery.start(
            Server(
                api, open_listener(http_path, "no-such-group"), protocol=build_http_api_protocol(api, loopback=False)
            ).run
        )
        await nursery.start(Server(api, port, protocol=build_http_api_protocol(api, loopback=True)).run)
        yield api


@pytest.fixture
def http_client(http_api, http_path):
    """Connects to one of the HTTP sockets."""

    @contextlib.asynccontextmanager
    async def http_client(transport="unix"):
        if transport == "unix":
            stream = await trio.open_unix_socket(http_path)
        else:
            stream = await trio.open_tcp_stream("127.0.0.1", http_api.port)
        async with stream:
            yield HttpClient(stream, "localhost")

    return http_client
