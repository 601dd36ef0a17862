"""The socket error queue: ICMP errors and refused connections, on real sockets of this machine."""

from __future__ import annotations

import errno
import socket
import struct

import pytest
import trio
from shoal.agent.net import error_queue
from shoal.agent.net.udp import bind_udp_and_tcp

from tests.deadlines import PATIENCE

linux = pytest.mark.skipif(not hasattr(socket, "MSG_ERRQUEUE"), reason="this kernel keeps no error queue")


def free_port(host: str) -> int:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind((host, 0))
        return sock.getsockname()[1]


@pytest.fixture(params=["127.0.0.1", "::1", "::"])
async def udp(request):
    udp, tcp = bind_udp_and_tcp(request.param, 0)
    yield udp
    udp.close()
    tcp.close()


def peer_of(udp):
    return "::1" if udp.sock.getsockname()[0] == "::1" else "127.0.0.1"


@linux
async def test_a_datagram_to_a_closed_port_is_reported_with_its_address(udp):
    host = peer_of(udp)
    to = (host, free_port(host))
    assert udp.send(b"anybody?", to)
    with trio.fail_after(PATIENCE):
        await udp.wait_readable()
    assert list(udp.read_waiting_datagrams()) == []
    assert udp.read_delivery_errors() == [(to, True)]
    assert udp.read_delivery_errors() == []
    with trio.move_on_after(0.05) as scope:
        await udp.wait_readable()
    assert scope.cancelled_caught, "the queue is empty, so the loop does not spin"


@linux
async def test_a_queued_icmp_error_does_not_fail_a_send_to_another_address(udp):
    host = peer_of(udp)
    other, listener = bind_udp_and_tcp(host, 0)
    for _ in range(3):
        udp.send(b"anybody?", (host, free_port(host)))
    with trio.fail_after(PATIENCE):
        await udp.wait_readable()
    for number in range(5):
        assert udp.send(b"%d" % number, other.address)
    with trio.fail_after(PATIENCE):
        await other.wait_readable()
    assert [data for data, _ in other.read_waiting_datagrams()] == [b"0", b"1", b"2", b"3", b"4"]
    other.close()
    listener.close()


@linux
async def test_a_flood_of_icmp_errors_is_read_in_bounded_batches(udp):
    host = peer_of(udp)
    port = free_port(host)
    for _ in range(3 * error_queue.MAX_ERRORS_PER_READ):
        udp.send(b"anybody?", (host, port))
    with trio.fail_after(PATIENCE):
        await udp.wait_readable()
    assert 0 < len(udp.read_delivery_errors()) <= error_queue.MAX_ERRORS_PER_READ


def extended(code: int, origin: int, offender: bytes) -> bytes:
    return struct.pack("=IBBBBII", code, origin, 3, 3, 0, 0, 0) + offender


def inet(host: str) -> bytes:
    if ":" in host:
        return struct.pack("=HHI16sI", socket.AF_INET6, 0, 0, socket.inet_pton(socket.AF_INET6, host), 0)
    return struct.pack("=HH4s8x", socket.AF_INET, 0, socket.inet_aton(host))


@pytest.mark.parametrize(
    ("to", "code", "offender", "closed"),
    [
        (("10.0.0.2", 7931), errno.ECONNREFUSED, inet("10.0.0.2"), True),
        (("::ffff:10.0.0.2", 7931, 0, 0), errno.ECONNREFUSED, inet("::ffff:10.0.0.2"), True),
        (("fd00::2", 7931, 0, 0), errno.ECONNREFUSED, inet("fd00::2"), True),
        (("10.0.0.2", 7931), errno.ECONNREFUSED, inet("10.0.0.1"), False),
        (("10.0.0.2", 7931), errno.EHOSTUNREACH, inet("10.0.0.2"), False),
        (("10.0.0.2", 7931), errno.ECONNREFUSED, b"", False),
        (("10.0.0.2", 7931), errno.ECONNREFUSED, struct.pack("=HH", socket.AF_UNSPEC, 0), False),
        (("fd00::2", 7931, 0, 0), errno.ECONNREFUSED, inet("fd00::2")[:20], False),
    ],
)
def test_a_port_counts_as_closed_only_if_the_target_itself_reports_it(to, code, offender, closed):
    origin = 3 if ":" in to[0] and "ffff" not in to[0] else 2
    found = error_queue._parse_extended_error(extended(code, origin, offender), to)
    assert found is not None
    assert found.closed is closed
    assert found.to in {("10.0.0.2", 7931), ("fd00::2", 7931)}


@pytest.mark.parametrize("data", [b"", bytes(15), extended(errno.EMSGSIZE, 1, b"")])
def test_errors_that_are_not_from_the_network_are_ignored(data):
    assert error_queue._parse_extended_error(data, ("10.0.0.2", 7931)) is None


async def test_without_an_error_queue_no_icmp_errors_are_reported(monkeypatch):
    monkeypatch.delattr(socket, "MSG_ERRQUEUE", raising=False)
    udp, tcp = bind_udp_and_tcp("127.0.0.1", 0)
    udp.send(b"anybody?", ("127.0.0.1", free_port("127.0.0.1")))
    assert udp.read_delivery_errors() == []
    udp.close()
    tcp.close()
