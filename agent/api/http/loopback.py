"""Opens the agent's TCP ports for HTTP: the API port on loopback, and the metrics port on any address.

TCP does not reveal which user has connected. Therefore all TCP clients have only read permission, and together they get
the resource limits of a single user. To reach the API from another machine, use `ssh -L` or a proxy with
authentication. The module `daemon.listeners` calls this module.
"""

from __future__ import annotations

import errno
import socket

import attrs

from ....gossip.values.address import address_text
from ....gossip.values.member import Address
from ...callers.caller import Caller, Level
from ...errors import AddressInUse, AddressUnusable
from ...forks import close_socket_in_children
from ..socket.listener import BACKLOG, BaseListener

# The uid given to TCP clients, whose user cannot be identified. No real user has this uid.
UNKNOWN_UID = -1
_ANONYMOUS_CALLER = Caller(UNKNOWN_UID, frozenset(), Level.READ)


@attrs.define
class TcpHttpListener(BaseListener):
    """A listening TCP socket for HTTP: either the API port on loopback, or the metrics port on any address."""

    group: int | None = None
    missing_group: str = ""
    unavailable_address: Address | None = None
    """The configured address, while it cannot be bound because this machine does not have it yet. Otherwise None.

    While this field is set, `sock` is only a placeholder, and the server retries the bind periodically.
    """
    purpose: str = "HTTP"
    """The port's name in error messages: "HTTP" or "metrics". Hints derive the flag `--http` or `--metrics` from it."""

    @property
    def address(self) -> Address:
        return self.unavailable_address or self.sock.getsockname()[:2]

    @property
    def needs_rebind(self) -> bool:
        return self.unavailable_address is not None

    def identify_client(self, _sock: socket.socket, _group_calls: frozenset[str], /) -> Caller:
        """Returns an anonymous, read-only identity, because TCP does not reveal which user has connected."""
        return _ANONYMOUS_CALLER

    def rebind(self) -> TcpHttpListener:
        """Retries the bind if the address was unavailable before, and returns the bound listener.

        Raises AddressInUse or AddressUnusable if the bind fails again.
        """
        return self if self.unavailable_address is None else _bind_and_listen(self.unavailable_address, self.purpose)


def open_tcp_listener(address: Address, purpose: str = "HTTP") -> TcpHttpListener:
    """Returns a TCP listener for an address. If this machine lacks the address, the listener is bound later.

    For example, ::1 is missing while IPv6 is disabled. The agent serves its other sockets in the meantime. The `path`
    attribute of the listener holds the address and port as text.

    Raises:
        AddressInUse: another process uses the port.
        AddressUnusable: the operating system refuses the address permanently.
    """
    try:
        return _bind_and_listen(address, purpose)
    except AddressUnusable as error:
        if not error.is_temporary:
            raise
        # The address cannot be bound yet, but the server's accept loop needs a socket to wait on. Give it an unbound
        # UDP socket as a placeholder, because such a socket never becomes readable.
        placeholder = close_socket_in_children(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        return TcpHttpListener(address_text(address), placeholder, unavailable_address=address, purpose=purpose)


def _bind_and_listen(address: Address, purpose: str) -> TcpHttpListener:
    """Opens a non-blocking TCP socket that listens on `address`. Raises AddressInUse or AddressUnusable.

    `purpose` is the port's name for error messages, such as "HTTP".
    """
    host, port = address
    sock = close_socket_in_children(
        socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    )
    try:
        # Allow the bind even while connections from the agent's previous run are in TIME_WAIT.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if sock.family == socket.AF_INET6:
            # Let a socket on [::] accept IPv4 connections as well.
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.setblocking(False)
        sock.bind((host, port))
        sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        printable_address = address_text(address)
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(printable_address, purpose, f"--{purpose.lower()}") from error
        raise AddressUnusable(printable_address, error.strerror or str(error), error.errno, purpose) from error
    return TcpHttpListener(address_text(sock.getsockname()[:2]), sock, purpose=purpose)
