"""Expiring invitations, through a real `TcpServer` on loopback."""

import contextlib
import socket
import ssl

import attrs
import pytest
import trio
import trio.testing
from shoal.agent.errors import Refused, TryAgain
from shoal.agent.net import invitations, tcp
from shoal.agent.net.invitations import InvitationServer, fetch_cluster_key

from tests.deadlines import PATIENCE

KEY = bytes(range(32))


class Inviter:
    def __init__(self):
        self.now, self.failures = 0.0, []
        self.invitations = InvitationServer(lambda: self.now)
        listener = socket.create_server(("127.0.0.1", 0))
        self.address = listener.getsockname()
        self.server = tcp.TcpServer(listener, self._ignore, self.failures.append)
        self.server.invitation_handler = self.invitations.handle_connection

    async def _ignore(self, _request, _source):
        return None

    async def admits(self, voucher):
        try:
            return await fetch_cluster_key(self.address, voucher, PATIENCE) == KEY
        except Refused:
            return False

    async def admitted_at_once(self, voucher, count):
        results = []

        async def join():
            results.append(await self.admits(voucher))

        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(join)
        return sum(results)

    @contextlib.asynccontextmanager
    async def greeted(self, answer=b"+"):
        async with await trio.open_tcp_stream(*self.address) as client:
            await client.send_all(tcp.JOIN_MAGIC)
            assert await client.receive_some(1) == answer
            yield client


@pytest.fixture
async def inviter(nursery):
    inviter = Inviter()
    nursery.start_soon(inviter.server.run)
    return inviter


def tls_client(connection, version=ssl.TLSVersion.TLSv1_3):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, version
    return trio.SSLStream(connection, context)


@pytest.mark.parametrize(("uses", "admitted"), [(1, 1), (3, 3), (None, 4)])
async def test_invitation_use_limit_holds_for_simultaneous_joins(inviter, uses, admitted):
    assert await inviter.admitted_at_once(inviter.invitations.create_invitation(KEY, 60, uses), 4) == admitted


async def test_single_use_invitation_admits_only_one_of_two_racing_clients(inviter):
    voucher = inviter.invitations.create_invitation(KEY, 60, 1)
    async with inviter.greeted() as first, inviter.greeted() as second:
        clients = [tls_client(first), tls_client(second)]
        for byte in voucher.secret:
            for client in clients:
                await client.send_all(bytes([byte]))
        assert {await client.receive_some() for client in clients} == {b"+" + KEY, b"-"}


async def test_joins_beyond_the_connection_limit_are_rate_limited_and_all_succeed(inviter, monkeypatch):
    monkeypatch.setattr(tcp, "MAX_CONNECTIONS", 4)
    began = trio.current_time()
    assert await inviter.admitted_at_once(inviter.invitations.create_invitation(KEY, 60, None), 8) == 8
    assert trio.current_time() - began >= 8 / invitations.MAX_HANDSHAKES_PER_SECOND
    assert "streams: made way" in inviter.failures


async def test_waiting_joiners_are_limited_in_total_and_for_each_host(autojump_clock):
    server, answered = InvitationServer(trio.current_time), []

    async def join(host):
        client, served = trio.testing.memory_stream_pair()
        async with served:
            await server.handle_connection(served, (host, 1))
        if await client.receive_some():
            answered.append(host)

    async with trio.open_nursery() as nursery:
        for hosts in ["10.0.0.1"] * 100, [f"10.0.1.{number}" for number in range(100)]:
            for host in hosts:
                nursery.start_soon(join, host)
            await trio.sleep(0.001)
    assert answered.count("10.0.0.1") == invitations.MAX_WAITING_PER_HOST
    assert len(answered) == invitations.MAX_WAITING < tcp.MAX_CONNECTIONS / 2
    await join("10.0.2.1")
    assert answered[-1] == "10.0.2.1"


async def test_expired_invitation_no_longer_admits_a_client(inviter):
    short, long = (
        inviter.invitations.create_invitation(KEY, 10, None),
        inviter.invitations.create_invitation(KEY, 20, None),
    )
    inviter.now = 10
    assert not await inviter.admits(short)
    assert await inviter.admits(long)
    inviter.now = 20
    async with inviter.greeted(b"-") as client:
        assert await client.receive_some() == b""


async def test_join_with_a_wrong_secret_or_certificate_fails_without_using_up_the_invitation(inviter):
    voucher = inviter.invitations.create_invitation(KEY, 60, 1)
    assert not await inviter.admits(attrs.evolve(voucher, secret=bytes(16)))
    with pytest.raises(Refused, match="does not match the token"):
        await fetch_cluster_key(inviter.address, attrs.evolve(voucher, fingerprint=bytes(32)), PATIENCE)
    assert await inviter.admits(voucher), "a secret that had arrived would have taken the only use"


async def test_join_with_tls_1_2_is_refused(inviter):
    inviter.invitations.create_invitation(KEY, 60, 1)
    async with inviter.greeted() as client:
        with pytest.raises(trio.BrokenResourceError):
            await tls_client(client, ssl.TLSVersion.TLSv1_2).do_handshake()


async def test_oversized_tls_client_hello_closes_the_connection(inviter):
    inviter.invitations.create_invitation(KEY, 60, 1)
    # The first record of a ClientHello of 64 KiB, for whose rest OpenSSL would wait.
    record = bytes.fromhex("16 0301 4000 01 010000") + bytes(0x4000 - 4)
    async with inviter.greeted() as client:
        with contextlib.suppress(trio.BrokenResourceError):
            await client.send_all(record)
            await client.receive_some()
    assert inviter.failures == ["streams: broken"]


async def test_joining_client_that_stops_sending_is_disconnected_after_a_timeout(inviter, monkeypatch):
    monkeypatch.setattr(tcp, "REQUEST_TIMEOUT_SECONDS", 0.2)
    inviter.invitations.create_invitation(KEY, 60, 1)
    async with await trio.open_tcp_stream(*inviter.address) as client:
        with contextlib.suppress(trio.BrokenResourceError):
            await client.send_all(tcp.JOIN_MAGIC)
            while await client.receive_some():
                pass
    assert inviter.failures == ["streams: too slow"]


async def test_fetching_the_key_from_a_silent_agent_times_out_with_its_address(inviter):
    async def stay_silent(_stream, _source):
        await trio.sleep_forever()

    inviter.server.invitation_handler = stay_silent
    with pytest.raises(TryAgain, match=r"127\.0\.0\.1:\d+ did not send the key within 0.1 s"):
        await fetch_cluster_key(inviter.address, inviter.invitations.create_invitation(KEY, 60, 1), 0.1)


async def test_only_open_invitations_count_towards_the_limit(inviter, monkeypatch):
    monkeypatch.setattr(invitations, "MAX_OPEN_INVITATIONS", 1)
    inviter.invitations.create_invitation(KEY, 60, 1)
    with pytest.raises(Refused, match="open already"):
        inviter.invitations.create_invitation(KEY, 60, 1)
    inviter.now = 60
    assert await inviter.admits(inviter.invitations.create_invitation(KEY, 60, 1))
