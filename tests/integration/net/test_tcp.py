"""Requests over TCP: client and server on real loopback connections."""

import contextlib
import errno
import select
import socket
import struct
import sys

import psutil
import pytest
import trio
from shoal.agent.net import tcp as tcp_module
from shoal.agent.net.connection_pool import IDLE_TIMEOUT_SECONDS, MAX_IDLE_CONNECTIONS, ConnectionPool
from shoal.agent.net.tcp import MAX_CONNECTIONS, MAX_FRAME_BYTES, REQUEST_TIMEOUT_SECONDS, TcpServer, send_tcp_request
from shoal.gossip import ConnectionRefused, TimedOut

HTTP = b"GET / HTTP/1.1\r\nHost: localhost\r\nAccept: */*\r\n\r\n"


def frame(payload):
    return struct.pack("<I", len(payload)) + payload


class Served:
    """A running stream server. Records the requests and the counted events."""

    def __init__(self):
        self.sock = socket.socket()
        self.sock.bind(("127.0.0.1", 0))
        self.sock.listen(256)
        self.sock.setblocking(False)
        self.address = self.sock.getsockname()
        self.asked = []
        self.counted = []
        self.reply = lambda payload: b"re:" + payload
        self.server = TcpServer(self.sock, self._serve, self.counted.append)

    def reply_more_than_the_kernel_holds(self):
        """Otherwise the send buffer takes any reply on a Python without `TCP_NOTSENT_LOWAT`, such as conda-forge's."""
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        self.reply = lambda _payload: bytes(MAX_FRAME_BYTES)

    async def _serve(self, payload, source):
        self.asked.append((payload, source))
        return self.reply(payload)


@pytest.fixture
async def served(nursery):
    made = Served()
    nursery.start_soon(made.server.run)
    await trio.testing.wait_all_tasks_blocked()
    yield made
    made.server.close()


@pytest.fixture
def connect(served):
    @contextlib.asynccontextmanager
    async def connect():
        async with await trio.open_tcp_stream(*served.address) as stream:
            yield stream

    return connect


async def rest(stream, within=5.0):
    """Returns all bytes until the other side closes or resets the connection."""
    heard = bytearray()
    with trio.fail_after(within), contextlib.suppress(trio.BrokenResourceError):
        while piece := await stream.receive_some(1 << 16):
            heard += piece
    return bytes(heard)


# Server


async def test_a_request_frame_gets_one_reply_frame(served, connect):
    async with connect() as stream:
        await stream.send_all(frame(b"question"))
        assert await stream.receive_some() == frame(b"re:question")
        source = stream.socket.getsockname()
    assert served.asked == [(b"question", source)]
    assert await send_tcp_request(served.address, b"another", 5) == b"re:another"
    assert served.counted == []


async def test_a_frame_may_come_byte_by_byte(served, connect):
    async with connect() as stream:
        for byte in frame(b"slowly"):
            await stream.send_all(bytes([byte]))
            await trio.testing.wait_all_tasks_blocked()
        assert await stream.receive_some() == frame(b"re:slowly")


@pytest.mark.parametrize("size", [0, 1, 1 << 16, (1 << 16) + 1, MAX_FRAME_BYTES - 3])
async def test_a_request_of_any_allowed_size_is_answered(served, size):
    payload = bytes(size)
    assert await send_tcp_request(served.address, payload, 30) == b"re:" + payload


async def test_the_server_closes_the_connection_if_the_node_has_no_reply(served, connect):
    served.reply = lambda _payload: None
    async with connect() as stream:
        await stream.send_all(frame(b"question"))
        assert await rest(stream) == b""
    assert await send_tcp_request(served.address, b"question", 5) == ConnectionRefused()


@pytest.mark.parametrize(
    "junk",
    [
        HTTP,
        struct.pack("<I", MAX_FRAME_BYTES + 1),
        b"\xff" * 100,
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(100),  # a TLS hello
    ],
)
async def test_an_invalid_frame_closes_the_connection_at_once_and_is_counted(served, connect, junk, autojump_clock):
    async with connect() as stream:
        with contextlib.suppress(trio.BrokenResourceError):
            await stream.send_all(junk)
        assert await rest(stream) == b""
        source = stream.socket.getsockname()
    assert served.counted == ["streams: no frame"]
    assert served.asked == [(junk[:4], source)], "the core logs the reason and the source"
    assert trio.current_time() < 1, "the connection is closed at once, not at a deadline"


@pytest.mark.parametrize("cut", [0, 1, 3, 4, 5, 11])
async def test_a_frame_that_ends_early_is_counted(served, connect, cut, eventually):
    async with connect() as stream:
        await stream.send_all(frame(b"question")[:cut])
    await eventually(lambda: served.counted == ["streams: no frame"])
    assert served.asked == []


async def test_a_peer_that_resets_is_counted(served, connect, eventually):
    async with connect() as stream:
        await stream.send_all(b"\1")
        stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    await eventually(lambda: served.counted == ["streams: broken"])


@pytest.mark.parametrize("said", [b"", b"\x05", frame(b"question")[:-1]])
async def test_a_slow_client_is_disconnected(served, connect, said, autojump_clock):
    async with connect() as stream:
        await stream.send_all(said)
        assert await rest(stream, REQUEST_TIMEOUT_SECONDS + 1) == b""
    assert trio.current_time() == pytest.approx(REQUEST_TIMEOUT_SECONDS, abs=1)
    assert served.counted == ["streams: too slow"]


async def test_a_client_that_does_not_read_is_disconnected(served, connect, autojump_clock, eventually):
    served.reply_more_than_the_kernel_holds()
    async with connect() as stream:
        await stream.send_all(frame(b"question"))
        await eventually(lambda: served.counted, REQUEST_TIMEOUT_SECONDS + 1)
    assert served.counted == ["streams: too slow"]
    assert served.server.buffered_bytes == 0


@pytest.fixture
async def crowd(served, monkeypatch):
    """Opens idle connections from an address of loopback. Disables the time limit, because the machine may be slow."""
    monkeypatch.setattr(tcp_module, "REQUEST_TIMEOUT_SECONDS", 3600.0)

    async with contextlib.AsyncExitStack() as held:

        async def crowd(count, host="127.0.0.1"):
            opened = [await trio.open_tcp_stream(*served.address, local_address=host) for _ in range(count)]
            for stream in opened:
                await held.enter_async_context(stream)
            await trio.testing.wait_all_tasks_blocked()
            return opened

        yield crowd


def closed(stream):
    """Returns True when the server has closed the connection, on which it sends nothing else."""
    return bool(select.select([stream.socket.fileno()], [], [], 0)[0])


async def test_over_the_limit_the_oldest_idle_connection_is_closed(served, crowd):
    streams = await crowd(MAX_CONNECTIONS)
    await streams[0].send_all(frame(b"first"))
    assert await streams[0].receive_some() == frame(b"re:first")
    served.reply = lambda _payload: b""
    for number in range(MAX_CONNECTIONS):
        assert await send_tcp_request(served.address, bytes([number]), 5) == b""
    assert served.counted == ["streams: made way"], "the other connections used the place of the closed one"
    assert await rest(streams[0]) == b""
    await streams[1].send_all(frame(b"second"))
    assert await streams[1].receive_some() == frame(b"")


async def test_a_client_that_reconnects_many_times_blocks_no_other_client(served, crowd):
    for _ in range(3):
        await crowd(MAX_CONNECTIONS)
        assert await send_tcp_request(served.address, b"question", 5) == b"re:question"
    assert set(served.counted) == {"streams: made way"}


@pytest.mark.skipif(sys.platform != "linux", reason="loopback has one address here")
async def test_over_the_limit_connections_of_the_host_with_the_most_connections_are_closed_first(served, crowd):
    (other,) = await crowd(1, "127.0.0.2")
    streams = await crowd(2 * MAX_CONNECTIONS)
    ended = [closed(stream) for stream in streams]
    assert ended == [number <= MAX_CONNECTIONS for number in range(2 * MAX_CONNECTIONS)]
    await other.send_all(frame(b"patient"))
    assert await other.receive_some() == frame(b"re:patient")


async def test_a_connection_that_waits_for_its_reply_is_not_closed(served, crowd):
    served.reply_more_than_the_kernel_holds()
    (reader,) = await crowd(1)
    await reader.send_all(frame(b"everything"))
    heard = bytearray(await reader.receive_some(1))
    served.reply = lambda payload: payload
    streams = await crowd(MAX_CONNECTIONS - 1)
    assert await send_tcp_request(served.address, b"one more", 5) == b"one more"
    assert closed(streams[0])
    while len(heard) < 4 + MAX_FRAME_BYTES:
        heard += await reader.receive_some(1 << 20)
    assert served.counted == ["streams: made way"]


async def test_a_new_connection_is_closed_at_once_if_all_slots_are_sending_replies(served, crowd, monkeypatch):
    monkeypatch.setattr(tcp_module, "MAX_CONNECTIONS", 1)
    served.reply_more_than_the_kernel_holds()
    (reader,) = await crowd(1)
    await reader.send_all(frame(b"everything"))
    await reader.receive_some(1)
    assert await send_tcp_request(served.address, b"one too many", 5) == ConnectionRefused()
    assert served.counted == ["streams: too many"]


async def test_over_the_total_buffer_limit_the_connection_with_the_largest_buffer_is_closed(served, crowd, monkeypatch):
    """Each connection is within its limit, but all together exceed theirs. The one that holds the most is closed."""
    monkeypatch.setattr(tcp_module, "MAX_BUFFERED_BYTES", 250_000)
    first, second, third = await crowd(3)
    for stream, size in ((first, 90_000), (second, 120_000), (third, 35_000)):
        await stream.send_all(frame(bytes(size))[:-1])
        await trio.testing.wait_all_tasks_blocked()
    assert served.counted == []
    assert await send_tcp_request(served.address, bytes(20_000), 5) == b"re:" + bytes(20_000)
    assert served.counted == ["streams: made way"]
    assert [closed(stream) for stream in (first, second, third)] == [False, True, False]
    assert await send_tcp_request(served.address, bytes(200_000), 5) == ConnectionRefused()
    assert served.counted == ["streams: made way", "streams: too many"]
    assert 125_000 < served.server.buffered_bytes < 126_000


async def test_the_server_accepts_again_after_running_out_of_file_descriptors(served, monkeypatch):
    accept = trio.SocketListener.accept
    failures = [OSError(errno.EMFILE, "Too many open files")] * 3

    async def exhausted(listener):
        await trio.lowlevel.checkpoint()
        if failures:
            raise failures.pop()
        return await accept(listener)

    monkeypatch.setattr(trio.SocketListener, "accept", exhausted)
    assert [await send_tcp_request(served.address, b"question", 5) for _ in range(2)] == [b"re:question"] * 2
    assert set(served.counted) == {"streams: no descriptors left"}


@pytest.fixture
def backlog(served):
    """Opens connections that each send `data`, while the server's event loop stands still."""
    with contextlib.ExitStack() as held:

        def backlog(count, data):
            socks = [held.enter_context(socket.create_connection(served.address)) for _ in range(count)]
            for sock in socks:
                sock.sendall(data)
            return socks

        yield backlog


@pytest.mark.parametrize("peers", ["have given up", "keep their connections"])
async def test_a_backlog_drains_by_several_connections_in_each_turn_of_the_loop(served, backlog, peers):
    count = MAX_CONNECTIONS * 3 // 2  # macOS limits a backlog to 128
    for sock in backlog(count, frame(b"question")):
        if peers == "have given up":
            sock.close()
    for _ in range(count // 4):
        await trio.lowlevel.checkpoint()
    assert len(served.asked) == count


async def test_a_backlog_stays_within_the_slots_and_drops_at_most_one_unfinished_request_a_turn(served, backlog):
    turns = MAX_CONNECTIONS // 4
    backlog(MAX_CONNECTIONS * 3 // 2, b"\1")
    for _ in range(turns):
        await trio.lowlevel.checkpoint()
        assert served.server.buffered_bytes <= MAX_CONNECTIONS, "each connection holds one byte"
    assert 0 < served.counted.count("streams: made way") <= turns


async def test_the_length_prefix_of_a_frame_allocates_no_memory(served, connect):
    async with connect() as stream:
        await stream.send_all(struct.pack("<I", MAX_FRAME_BYTES) + b"x")
        await trio.testing.wait_all_tasks_blocked()
        assert served.server.buffered_bytes == 5


# Client


@pytest.fixture
async def peer(nursery):
    """A TCP server that handles each connection with `peer.treat(stream)`."""

    class Peer:
        async def treat(self, stream):
            raise NotImplementedError

    made = Peer()
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    made.address = listener.socket.getsockname()
    nursery.start_soon(trio.serve_listeners, lambda stream: made.treat(stream), [listener])  # noqa: PLW0108 - a test sets it later
    return made


async def test_a_request_to_a_closed_port_returns_connection_refused():
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = free.getsockname()
    assert await send_tcp_request(address, b"question", 5) == ConnectionRefused(closed=True)


def reset(stream):
    stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    stream.socket.close()


@pytest.mark.parametrize("said", [b"", b"\1", frame(b"whole")[:-1], struct.pack("<I", MAX_FRAME_BYTES + 1), HTTP])
async def test_an_invalid_reply_frame_returns_connection_refused(peer, said):
    async def treat(stream):
        await stream.receive_some()
        await stream.send_all(said)
        await stream.aclose()

    peer.treat = treat
    assert await send_tcp_request(peer.address, b"question", 5) == ConnectionRefused()


async def test_a_reset_after_the_request_returns_connection_refused(peer):
    async def treat(stream):
        await stream.receive_some()
        reset(stream)

    peer.treat = treat
    assert await send_tcp_request(peer.address, b"question", 5) == ConnectionRefused()


@pytest.mark.parametrize("said", [b"", frame(b"whole")[:-1]])
async def test_a_request_without_a_complete_reply_times_out(peer, said, autojump_clock):
    async def treat(stream):
        await stream.send_all(said)
        await trio.sleep_forever()

    peer.treat = treat
    started = trio.current_time()
    assert await send_tcp_request(peer.address, b"question", 3) == TimedOut()
    assert trio.current_time() - started == pytest.approx(3, abs=0.1)


async def test_a_request_to_a_peer_that_does_not_read_times_out(peer, autojump_clock):
    async def treat(_stream):
        await trio.sleep_forever()

    peer.treat = treat
    assert await send_tcp_request(peer.address, bytes(MAX_FRAME_BYTES), 3) == TimedOut()


@pytest.mark.parametrize("address", [("255.255.255.255", 7931), ("224.0.0.1", 7931), ("127.0.0.1", 0)])
async def test_a_request_to_an_unusable_address_returns_a_failure_instead_of_raising(address):
    assert isinstance(await send_tcp_request(address, b"question", 2), TimedOut | ConnectionRefused)


async def test_an_empty_reply_frame_returns_empty_bytes(peer):
    async def treat(stream):
        await stream.receive_some()
        await stream.send_all(frame(b""))

    peer.treat = treat
    assert await send_tcp_request(peer.address, b"question", 5) == b""


async def test_failed_requests_leak_no_file_descriptor(peer):
    peer.treat = trio.aclose_forcefully
    process = psutil.Process()
    before = process.num_fds()
    for _ in range(20):
        await send_tcp_request(peer.address, b"question", 5)
    await trio.testing.wait_all_tasks_blocked()
    assert process.num_fds() <= before


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all of 127/8 on its loopback interface")
@pytest.mark.parametrize(("source", "seen"), [("127.0.0.5",) * 2, ("::", "127.0.0.1"), ("192.0.2.1", "127.0.0.1")])
async def test_a_request_comes_from_the_bound_host_where_that_is_possible(served, source, seen):
    assert await send_tcp_request(served.address, b"x", 5.0, source=source) == b"re:x"
    assert [host for _, (host, _) in served.asked] == [seen]


async def test_a_request_needs_no_socket_option_that_a_portable_python_lacks(served, monkeypatch):
    monkeypatch.delattr(socket, "IP_BIND_ADDRESS_NO_PORT", raising=False)
    assert await send_tcp_request(served.address, b"x", 5.0, source="127.0.0.1") == b"re:x"


async def test_a_reply_above_the_limit_of_its_request_is_not_read(served):
    assert await send_tcp_request(served.address, b"x", 5.0, max_reply_bytes=4) == b"re:x"
    assert await send_tcp_request(served.address, b"x", 5.0, max_reply_bytes=3) == ConnectionRefused()


# Kept connections


@pytest.fixture
async def kept(nursery):
    made = ConnectionPool()
    nursery.start_soon(made.run)
    await trio.testing.wait_all_tasks_blocked()
    return made


async def test_pooled_connection_is_reused_beyond_the_timeout_of_a_single_request(served, kept, mock_clock):
    for number in range(int(2 * REQUEST_TIMEOUT_SECONDS)):
        assert await send_tcp_request(served.address, b"%d" % number, 5, pool=kept) == b"re:%d" % number
        mock_clock.jump(1)
    assert len({source for _, source in served.asked}) == 1
    await trio.testing.wait_all_tasks_blocked()
    assert (served.counted, served.server.buffered_bytes) == ([], 0)


async def test_idle_pooled_connections_are_limited_in_number_and_closed_after_the_idle_timeout(
    served, kept, mock_clock
):
    before = psutil.Process().num_fds()
    async with trio.open_nursery() as callers:
        for _ in range(2 * MAX_IDLE_CONNECTIONS):
            callers.start_soon(lambda: send_tcp_request(served.address, b"?", 5, pool=kept))
    await trio.testing.wait_all_tasks_blocked(0.05)
    assert psutil.Process().num_fds() == before + 2 * MAX_IDLE_CONNECTIONS
    mock_clock.jump(IDLE_TIMEOUT_SECONDS)
    await trio.testing.wait_all_tasks_blocked(0.05)
    assert (psutil.Process().num_fds(), served.counted) == (before, [])


@pytest.mark.parametrize("end", [reset, lambda stream: stream.socket.close()])
async def test_pooled_connection_closed_by_the_peer_is_replaced(peer, kept, end):
    async def once(stream):
        await stream.send_all(await stream.receive_some())
        await stream.receive_some(1)
        end(stream)

    peer.treat = once
    assert [await send_tcp_request(peer.address, word, 5, pool=kept) for word in (b"a", b"b", b"c")] == [
        b"a",
        b"b",
        b"c",
    ]


async def test_late_reply_to_a_cancelled_request_is_not_returned_for_the_next_request(peer, kept):
    with trio.CancelScope() as scope:

        async def late(stream):
            request = await stream.receive_some()
            scope.cancel()
            await trio.testing.wait_all_tasks_blocked()
            await stream.send_all(request)

        peer.treat = late
        await send_tcp_request(peer.address, b"first", 5, pool=kept)
    assert await send_tcp_request(peer.address, b"second", 5, pool=kept) == b"second"
