"""The errors that real HTTP clients raise at a cut connection are retried, and their other errors are not."""

import asyncio
import contextlib
import socket
import struct
import threading
import urllib.error
import urllib.request

import pytest
from shoal.agent.pool.retries import Retry, retry_after

HEAD = b"HTTP/1.1 200 OK\r\nConnection: close\r\n"
# What the server sends before it closes the connection, and when the request should be repeated.
REPLIES = {
    "nothing": (b"", Retry.SOON),
    "reset": (b"", Retry.SOON),
    "half a body": (HEAD + b"Content-Length: 2\r\n\r\no", Retry.SOON),
    "half the chunks": (HEAD + b"Transfer-Encoding: chunked\r\n\r\n1\r\no\r\n", Retry.SOON),
    "500": (b"HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n", Retry.NEVER),
}
LIBRARIES = pytest.mark.parametrize("library", ["aiohttp", "httpx", "httpx async", "httpx2", "urllib"])


def post(library, port, timeout=60):
    """Returns the error of a POST."""
    module, url = pytest.importorskip(library.split()[0]), f"http://127.0.0.1:{port}/"

    async def with_aiohttp():
        session = module.ClientSession(raise_for_status=True, timeout=module.ClientTimeout(timeout))
        async with session, session.post(url) as reply:
            await reply.read()

    async def with_httpx():
        async with module.AsyncClient(trust_env=False, timeout=timeout, verify=False) as client:
            (await client.post(url)).raise_for_status()

    def with_urllib():
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, b"", timeout) as reply:
            reply.read()

    def with_blocking_httpx():
        module.post(url, trust_env=False, timeout=timeout, verify=False).raise_for_status()

    send = {
        "aiohttp": lambda: asyncio.run(with_aiohttp()),
        "httpx async": lambda: asyncio.run(with_httpx()),
        "urllib": with_urllib,
    }.get(library, with_blocking_httpx)
    with pytest.raises(Exception) as raised:  # noqa: PT011 - each library has its own
        send()
    if isinstance(raised.value, urllib.error.HTTPError):
        raised.value.close()
    return raised.value


@contextlib.contextmanager
def replying(reply, *, resets=False):
    def serve():
        with server.accept()[0] as connection, connection.makefile("rb") as request:
            while request.readline().strip():
                pass
            connection.sendall(reply)
            if resets:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        yield server.getsockname()[1]


@LIBRARIES
@pytest.mark.parametrize("fault", REPLIES)
def test_a_cut_reply_is_retried(library, fault):
    pytest.importorskip(library.split()[0])
    reply, retry = REPLIES[fault]
    with replying(reply, resets=fault == "reset") as port:
        assert retry_after(post(library, port)) is retry


@LIBRARIES
def test_a_refusal_is_retried_soon_and_a_timeout_at_a_new_owner(library):
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        assert retry_after(post(library, server.getsockname()[1])) is Retry.SOON
        server.listen()
        assert retry_after(post(library, server.getsockname()[1], 0.05)) is Retry.AT_NEW_OWNER


@pytest.mark.parametrize("library", ["aiohttp", "httpx"])
def test_a_whole_body_that_cannot_be_decoded_is_not_retried(library):
    pytest.importorskip(library)
    with replying(HEAD + b"Content-Encoding: gzip\r\nContent-Length: 4\r\n\r\njunk") as port:
        assert retry_after(post(library, port)) is Retry.NEVER
