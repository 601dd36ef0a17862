"""The network interfaces of this machine, their addresses, and the local address for a destination.

Interfaces are read on Linux only. On other systems, only `source_towards` gives a result.
"""

import contextlib
import fcntl
import ipaddress
import socket
import struct
import sys
from collections.abc import Iterator

from .netlink import IpAddress, local_addresses
from .udp import canonical

# The ioctl for the hardware type of an interface (netdevice(7)).
_SIOCGIFHWADDR = 0x8927


def addresses(*, v6: bool = True) -> Iterator[tuple[IpAddress, str]]:
    """Yields each usable address with its interface."""
    yield from ((each.host, each.interface) for each in local_addresses() if v6 or each.host.version == 4)


def hardware(name: str) -> int | None:
    """Returns the hardware type of an interface (if_arp.h).

    Unlike sysfs, this always uses the current network namespace.
    """
    if sys.platform != "linux":
        return None
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        answer = fcntl.ioctl(sock, _SIOCGIFHWADDR, struct.pack("256s", name.encode()[:15]))
        return int.from_bytes(answer[16:18], sys.byteorder)
    return None


def source_towards(target: str) -> str | None:
    """Returns the local address for packets to `target`; None for a name, or without a route.

    The kernel chooses it when a UDP socket is connected (udp(7)), also with policy routing. Nothing is sent.
    """
    with contextlib.suppress(ValueError, OSError):
        family = socket.AF_INET6 if ipaddress.ip_address(target).version == 6 else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.connect((target, 9))
            return canonical(sock.getsockname())[0]
    return None
