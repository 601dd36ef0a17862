"""A backlog of clients drains by several calls in each turn of the event loop, on every socket of the API."""

import contextlib
import os
import select
import socket

import pytest
import trio
from shoal.agent.api.http.loopback import UNKNOWN_UID
from shoal.agent.protocol.frames import REQUEST_BYTES, encode

CLIENTS = 100
FRAME_REQUEST = encode({"id": 1, "call": "version"}, REQUEST_BYTES)
HTTP_REQUEST = b"GET /v1/version HTTP/1.1\r\nHost: localhost\r\n\r\n"


def has_answer(sock):
    """Returns True if the answer to `version` has arrived. Only that answer names Python."""
    return bool(select.select([sock], [], [], 0)[0]) and b"python" in sock.recv(1 << 16, socket.MSG_PEEK)


@pytest.mark.parametrize("listener", ["socket", "HTTP socket", "HTTP port"])
async def test_backlog_of_clients_is_answered_within_few_event_loop_iterations(
    mock_clock, serving, socket_path, http_api, http_path, listener
):
    api, family, address, request = {
        "socket": (serving, socket.AF_UNIX, socket_path, FRAME_REQUEST),
        "HTTP socket": (http_api, socket.AF_UNIX, http_path, HTTP_REQUEST),
        "HTTP port": (http_api, socket.AF_INET, ("127.0.0.1", http_api.port), HTTP_REQUEST),
    }[listener]
    uid = UNKNOWN_UID if listener == "HTTP port" else os.getuid()

    async def use_up_slices():
        """Keeps the clients queueing, as on an overloaded agent. The other work takes no time on this clock."""
        while True:
            await api.scheduler.run_in_turn(uid, lambda: mock_clock.jump(0.01))

    with contextlib.ExitStack() as held:
        socks = [held.enter_context(socket.socket(family)) for _ in range(CLIENTS)]
        for sock in socks:
            sock.connect(address)
            sock.sendall(request)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(use_up_slices)
            for _ in range(CLIENTS // 3):
                await trio.lowlevel.checkpoint()
            assert sum(map(has_answer, socks)) == CLIENTS
            nursery.cancel_scope.cancel()
