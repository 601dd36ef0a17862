"""The UDP socket of gossip, bound to the same port as the TCP listener.

It waits until the socket is readable, then reads up to `MAX_DATAGRAMS_PER_TURN` datagrams without blocking. In bursts
this takes 10-13 microseconds per packet, instead of 48-97 with `await recvfrom`.

`endpoint` binds it, and `driver` reads and sends.
"""

import contextlib
import errno
import socket
from collections.abc import Iterator

import attrs
import trio

from ...gossip.values.address import address_text, canonical_host
from ...gossip.values.member import Address
from ...gossip.wire.frames import DATAGRAM_BYTES
from ..errors import AddressInUse, AddressUnusable
from ..forks import close_socket_in_children
from .error_queue import UndeliveredPacket, read_icmp_errors, set_icmp_error_reporting

# Limit of datagrams in one turn, so that timers and queries are not blocked in a flood.
MAX_DATAGRAMS_PER_TURN = 64
# Size of one read in bytes, more than any valid datagram has (1200). Longer datagrams are truncated and then refused.
RECEIVE_BYTES = 2048
# Size of the kernel's receive buffer in bytes. It holds packets while the loop is busy; further packets are lost.
RECEIVE_BUFFER = 1 << 20
# Size of the send buffer. Direct updates to machines without power stay in it until ARP gives up, and must leave room
# for probes.
SEND_BUFFER = 1 << 20
# Limit of datagrams to discard at once, more than the buffer can hold. Without it, a flood would block the loop.
MAX_DISCARDED = 1 << 14
# Connections that can wait to be accepted. It must be enough when many nodes join at once. While the agent hangs,
# it must also hold 90 dials of each `stop_first` supervisor, which takes a full backlog for a machine that is down.
BACKLOG = 1024
# Number of attempts to find a port that is free for both UDP and TCP, if port 0 is requested.
PAIR_TRIES = 16
# Limit in bytes of a TCP segment's data, so that no packet is larger than the largest datagram: the header of TCP has
# 12 bytes more than that of UDP. Some tunnels drop larger packets without the ICMP message that TCP needs to adapt.
SEGMENT_BYTES = DATAGRAM_BYTES - 12


@attrs.define
class TrafficCounter:
    """Packets (or stream messages) and bytes in one direction since the start."""

    packets: int = 0
    bytes: int = 0

    def count_packet(self, size: int) -> None:
        self.packets += 1
        self.bytes += size


class UdpSocket:
    """A bound, non-blocking UDP socket with canonical addresses, which counts its traffic."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.received: TrafficCounter = TrafficCounter()
        self.sent: TrafficCounter = TrafficCounter()
        self._dual = sock.family == socket.AF_INET6
        self._reports = set_icmp_error_reporting(sock)

    @property
    def address(self) -> Address:
        return address_from_sockaddr(self.sock.getsockname())

    def read_waiting_datagrams(self) -> Iterator[tuple[bytes, Address]]:
        """Yields the waiting datagrams, at most `MAX_DATAGRAMS_PER_TURN`. Ignores ICMP errors of earlier packets."""
        for _ in range(MAX_DATAGRAMS_PER_TURN):
            try:
                data, source = self.sock.recvfrom(RECEIVE_BYTES)
            except BlockingIOError:
                return
            except OSError:
                continue
            self.received.count_packet(len(data))
            yield data, address_from_sockaddr(source)

    def read_delivery_errors(self) -> list[UndeliveredPacket]:
        """Returns the delivery errors since the last call; none if the system does not report them.

        An unread error keeps the socket readable. So if the errors cannot be read, reporting is switched off.
        """
        if not self._reports:
            return []
        try:
            return list(read_icmp_errors(self.sock))
        except OSError:
            self._reports = set_icmp_error_reporting(self.sock, enabled=False)
            return []

    def discard_waiting_datagrams(self) -> int:
        """Drops the waiting datagrams, and returns their number."""
        count = 0
        for _ in range(MAX_DISCARDED // MAX_DATAGRAMS_PER_TURN):
            dropped = sum(1 for _ in self.read_waiting_datagrams())
            count += dropped
            if dropped < MAX_DATAGRAMS_PER_TURN:
                break
        return count

    def send(self, data: bytes, to: Address) -> bool:
        """Sends a datagram without blocking. Returns False if the local kernel refused it."""
        host, port = to
        if self._dual and ":" not in host:
            host = f"::ffff:{host}"
        # With the error queue on, the first error may belong to an earlier datagram.
        for _ in range(2 if self._reports else 1):
            try:
                self.sock.sendto(data, (host, port))
            except OSError:
                continue
            self.sent.count_packet(len(data))
            return True
        return False

    @property
    def ipv6_scope_id(self) -> int:
        """Returns the interface index of a link-local address that this socket is bound to; otherwise 0."""
        return self.sock.getsockname()[3] if self._dual else 0

    async def wait_readable(self) -> None:
        await trio.lowlevel.wait_readable(self.sock)

    def close(self) -> None:
        if self.sock.fileno() != -1:
            trio.lowlevel.notify_closing(self.sock)
            self.sock.close()


def address_from_sockaddr(sockaddr: tuple[str, int] | tuple[str, int, int, int]) -> Address:
    """Returns `(host, port)` with the canonical host: IPv4-mapped IPv6 addresses become IPv4."""
    host, port = sockaddr[0], sockaddr[1]
    return (canonical_host(host) if ":" in host else host), port


def bind_udp_and_tcp(host: str, port: int) -> tuple[UdpSocket, socket.socket]:
    """Returns a UDP socket and a listening TCP socket on the same port; port 0: one that is free for both.

    Raises:
        AddressInUse: another process uses the port.
        AddressUnusable: this machine does not have the address, or may not bind it.
    """
    for attempt in range(PAIR_TRIES):
        udp = _open_bound_socket(host, port, socket.SOCK_DGRAM)
        try:
            return UdpSocket(udp), _open_bound_socket(host, udp.getsockname()[1], socket.SOCK_STREAM)
        except AddressInUse:
            udp.close()
            if port != 0 or attempt == PAIR_TRIES - 1:
                raise
        except AddressUnusable:
            udp.close()
            raise
    raise AddressInUse(f"{host}:{port}")


def unbound_udp_and_tcp() -> tuple[UdpSocket, socket.socket]:
    """Returns a UDP and a TCP socket without an address, for a machine that has none yet."""
    udp, tcp = (
        close_socket_in_children(socket.socket(socket.AF_INET, kind))
        for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM)
    )
    return UdpSocket(udp), tcp


def limit_tcp_segment_size(sock: socket.socket) -> None:
    """Limits the segments of a TCP socket that is not connected yet, or of the connections that it will accept.

    The limit is announced in the handshake (tcp(7), TCP_MAXSEG), so the other side keeps it too, in every release.
    """
    with contextlib.suppress(OSError):  # a system may refuse the option before the handshake
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)


def ipv6_scope_id_of(host: str) -> int:
    """Returns the interface index after the % of a link-local address; 0 without one.

    Raises:
        OSError: this machine has no such interface now.
    """
    zone = host.partition("%")[2]
    if not zone or zone.isdecimal():
        return int(zone or 0)
    try:
        return socket.if_nametoindex(zone)
    except OSError as error:
        raise OSError(errno.ENODEV, f"there is no interface {zone}") from error


def _to_sockaddr(host: str, port: int) -> tuple[str, int] | tuple[str, int, int, int]:
    """Returns the socket address tuple. The `%interface` of a link-local host becomes the scope id."""
    return (host.partition("%")[0], port, 0, ipv6_scope_id_of(host)) if "%" in host else (host, port)


def _open_bound_socket(host: str, port: int, kind: socket.SocketKind) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = close_socket_in_children(socket.socket(family, kind))
    try:
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        if kind == socket.SOCK_STREAM:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            limit_tcp_segment_size(sock)
        else:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)
        sock.setblocking(False)
        sock.bind(_to_sockaddr(host, port))
        if kind == socket.SOCK_STREAM:
            sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        where = address_text((host, port))
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(where) from error
        raise AddressUnusable(where, error.strerror or str(error), error.errno) from error
    return sock
