"""The TCP ports for HTTP: the API on loopback, and metrics on any address. `daemon.listeners` opens them.

TCP does not show which user is connected, so all callers have only read permission, and share one user's limits. For
the API from another machine use `ssh -L`, or a proxy with authentication.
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
from ..socket.listener import BACKLOG, Listening

# The uid of an unknown user; no user has this number.
UNKNOWN_UID = -1
_ANYBODY = Caller(UNKNOWN_UID, frozenset(), Level.READ)


@attrs.define
class LoopbackListener(Listening):
    """A listening TCP socket.

    `missing`: the wanted address, if this machine does not have it yet. `sock` is then a placeholder, and the server
    retries the bind periodically.
    """

    group: int | None = None
    missing_group: str = ""
    missing: Address | None = None
    purpose: str = "HTTP"
    """The name of the port in errors; in lower case also that of its flag."""

    @property
    def address(self) -> Address:
        return self.missing or self.sock.getsockname()[:2]

    @property
    def is_lost(self) -> bool:
        return self.missing is not None

    def identify(self, _sock: socket.socket, _group_calls: frozenset[str], /) -> Caller:
        return _ANYBODY

    def rebind(self) -> LoopbackListener:
        """Returns a listener on the missing address. Raises AddressInUse or AddressUnusable."""
        return self if self.missing is None else _bind(self.missing, self.purpose)


def listen(address: Address, purpose: str = "HTTP") -> LoopbackListener:
    """Listens on an address, now or once this machine has it. The `path` of the result is address and port.

    For example, ::1 is missing where IPv6 is off. The other sockets are served meanwhile.

    Raises:
        AddressInUse: another process uses the port.
        AddressUnusable: the system permanently refuses the address.
    """
    try:
        return _bind(address, purpose)
    except AddressUnusable as error:
        if not error.is_temporary:
            raise
        # The placeholder is never readable, because it has no port.
        placeholder = close_socket_in_children(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        return LoopbackListener(address_text(address), placeholder, missing=address, purpose=purpose)


def _bind(address: Address, purpose: str) -> LoopbackListener:
    host, port = address
    sock = close_socket_in_children(
        socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    )
    try:
        # Allows binding while connections of the last run are in TIME_WAIT.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.setblocking(False)
        sock.bind((host, port))
        sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        where = address_text(address)
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(where, purpose, f"--{purpose.lower()}") from error
        raise AddressUnusable(where, error.strerror or str(error), error.errno, purpose) from error
    return LoopbackListener(address_text(sock.getsockname()[:2]), sock, purpose=purpose)
