import contextlib
import socket

import pytest
from shoal.agent.errors import AddressInUse, AddressUnusable
from shoal.agent.net.udp import (
    MAX_DATAGRAMS_PER_TURN,
    RECEIVE_BYTES,
    UdpSocket,
    address_from_sockaddr,
    bind_udp_and_tcp,
)


@pytest.fixture
def pairs():
    """Makes pairs of a UDP and a TCP socket, and closes them after the test."""
    with contextlib.ExitStack() as closing:

        def make(host="127.0.0.1", port=0):
            udp, tcp = bind_udp_and_tcp(host, port)
            closing.callback(udp.sock.close)
            closing.callback(tcp.close)
            return udp, tcp

        yield make


@pytest.fixture
def ipv6(pairs):
    try:
        pairs("::1")
    except AddressUnusable as error:
        pytest.skip(f"this machine has no IPv6 loopback: {error}")


def waiting(udp):
    """Returns all waiting datagrams. On loopback, `sendto` returns after the delivery."""
    taken = []
    while burst := list(udp.read_waiting_datagrams()):
        taken += burst
    return taken


# One text form for each address


@pytest.mark.parametrize(
    ("sockaddr", "address"),
    [
        (("10.0.0.7", 7931), ("10.0.0.7", 7931)),
        (("::ffff:10.0.0.7", 7931, 0, 0), ("10.0.0.7", 7931)),
        (("2001:0db8:0000:0000:0000:0000:0000:0001", 1, 0, 0), ("2001:db8::1", 1)),
        (("2001:DB8::1", 1, 0, 0), ("2001:db8::1", 1)),
        (("fe80::1%eth0", 7931, 0, 2), ("fe80::1", 7931)),
        (("::1", 7931, 0, 0), ("::1", 7931)),
    ],
)
def test_a_socket_address_is_converted_to_its_canonical_form(sockaddr, address):
    assert address_from_sockaddr(sockaddr) == address


# UDP and TCP on one port


def test_udp_and_tcp_are_bound_to_the_same_port(pairs):
    udp, tcp = pairs()
    assert tcp.getsockname() == udp.sock.getsockname()
    assert udp.address == ("127.0.0.1", tcp.getsockname()[1])
    with socket.create_connection(udp.address, timeout=5):
        pass


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
def test_binding_a_port_that_is_taken_for_udp_or_tcp_raises_address_in_use(kind, pairs):
    udp, tcp = pairs()  # a port that the kernel chose for only one protocol may be in use for the other
    port = udp.address[1]
    held, freed = (udp.sock, tcp) if kind == socket.SOCK_DGRAM else (tcp, udp.sock)
    freed.close()
    with pytest.raises(AddressInUse, match=rf"127\.0\.0\.1:{port}") as caught:
        bind_udp_and_tcp("127.0.0.1", port)
    assert caught.value.exit_code == 75
    held.close()
    pairs(port=port)


def test_binding_port_0_retries_until_a_port_is_free_for_udp_and_tcp(monkeypatch, pairs):
    """The first port that is free for UDP is in use for TCP. So another one is tried, and the first is released."""
    freed, other = pairs()
    freed.sock.close()
    with other:
        taken = other.getsockname()[1]
        real, asked = socket.socket.bind, []

        def bind(sock, address):
            asked.append(address)
            real(sock, ("127.0.0.1", taken) if len(asked) == 1 else address)

        monkeypatch.setattr(socket.socket, "bind", bind)
        udp, _ = pairs()
        assert udp.address[1] != taken
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as again:
            real(again, ("127.0.0.1", taken))


def test_binding_an_address_of_another_machine_raises_address_unusable():
    with pytest.raises(AddressUnusable, match=r"198\.51\.100\.77:7931 cannot be used: ") as caught:
        bind_udp_and_tcp("198.51.100.77", 7931)
    assert caught.value.exit_code == 78


@pytest.mark.parametrize("step", [socket.SOCK_STREAM, "listen"])
def test_a_bind_that_fails_halfway_closes_both_sockets(monkeypatch, step):
    real = socket.socket.bind

    def bind(sock, address):
        if sock.type == step:
            raise PermissionError(13, "Permission denied")
        real(sock, address)

    def listen(_sock, _backlog):
        raise OSError(98, "Address already in use")

    udp, tcp = bind_udp_and_tcp("127.0.0.1", 0)
    port = udp.address[1]
    udp.sock.close()
    tcp.close()
    if step == "listen":
        monkeypatch.setattr(socket.socket, "listen", listen)
    else:
        monkeypatch.setattr(socket.socket, "bind", bind)
    with pytest.raises((AddressUnusable, AddressInUse)) as caught:
        bind_udp_and_tcp("127.0.0.1", port)
    monkeypatch.undo()
    assert caught.tb, "keeps references, so that the garbage collector closes nothing"
    for sock in bind_udp_and_tcp("127.0.0.1", port):
        getattr(sock, "sock", sock).close()


def test_port_can_be_bound_again_while_an_old_connection_is_in_time_wait(pairs):
    """Connections of the previous run in TIME_WAIT must not block the port."""
    udp, tcp = bind_udp_and_tcp("127.0.0.1", 0)
    address = udp.address
    with socket.create_connection(address, timeout=5) as client:
        server, _ = tcp.accept()
        server.close()  # the side that closes first keeps the connection in TIME_WAIT
        assert client.recv(1) == b""
    udp.sock.close()
    tcp.close()
    pairs(*address)


# Datagrams


def test_a_datagram_arrives_with_its_source_address(pairs):
    one, two = pairs()[0], pairs()[0]
    assert one.send(b"hello", two.address)
    assert waiting(two) == [(b"hello", one.address)]
    assert waiting(two) == []


def test_datagram_flood_is_read_in_batches_of_limited_size(pairs):
    one, two = pairs()[0], pairs()[0]
    for number in range(2 * MAX_DATAGRAMS_PER_TURN + 5):
        assert one.send(str(number).encode(), two.address)
    assert [len(list(two.read_waiting_datagrams())) for _ in range(4)] == [
        MAX_DATAGRAMS_PER_TURN,
        MAX_DATAGRAMS_PER_TURN,
        5,
        0,
    ]


def test_an_empty_datagram_is_received_and_an_oversized_one_is_truncated(pairs):
    one, two = pairs()[0], pairs()[0]
    assert one.send(b"", two.address)
    assert one.send(b"x" * 60_000, two.address)
    assert [len(data) for data, _ in waiting(two)] == [0, RECEIVE_BYTES]


def test_sending_to_a_closed_udp_port_reports_no_error(pairs):
    one, two = pairs()[0], pairs()[0]
    gone = two.address
    two.sock.close()
    for _ in range(3):
        assert one.send(b"hello?", gone)
    assert waiting(one) == []


def test_a_pending_socket_error_is_ignored(pairs, monkeypatch):
    one, two = pairs()[0], pairs()[0]

    class Failing:
        family = socket.AF_INET
        errors = iter([ConnectionRefusedError(111, "refused"), OSError(113, "no route")])

        def setsockopt(self, *_option):
            """As on a kernel that has the option."""

        def recvfrom(self, size):
            for error in self.errors:
                raise error
            return two.sock.recvfrom(size)

    one.send(b"after", two.address)
    assert list(UdpSocket(Failing()).read_waiting_datagrams()) == [(b"after", one.address)]


@pytest.mark.parametrize("to", [("2001:db8::1", 7931), ("255.255.255.255", 7931), ("127.0.0.1", 0)])
def test_send_returns_false_if_the_kernel_refuses_the_destination(pairs, to):
    assert pairs()[0].send(b"hello", to) is False


def test_send_returns_false_for_a_datagram_above_the_udp_limit(pairs):
    one, two = pairs()[0], pairs()[0]
    assert one.send(b"x" * 70_000, two.address) is False


def test_a_dual_stack_socket_talks_to_ipv4_and_ipv6_and_shows_no_mapped_addresses(ipv6, pairs):
    wide, four, six = pairs("::")[0], pairs("127.0.0.1")[0], pairs("::1")[0]
    port = wide.address[1]
    assert four.send(b"4", ("127.0.0.1", port))
    assert six.send(b"6", ("::1", port))
    assert waiting(wide) == [(b"4", four.address), (b"6", six.address)]
    assert wide.send(b"to 4", four.address)
    assert wide.send(b"to 6", six.address)
    assert waiting(four) == [(b"to 4", ("127.0.0.1", port))]
    assert waiting(six) == [(b"to 6", ("::1", port))]


def test_binding_to_a_missing_interface_raises_a_temporary_error(pairs):
    with pytest.raises(AddressUnusable, match="no interface nowhere0") as caught:
        pairs("fe80::1%nowhere0")
    assert caught.value.is_temporary
