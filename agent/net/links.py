"""Finds the kind of link to another node: a tunnel, a Thunderbolt cable, or any other.

Placement uses it (`network_class` and `fast_link` of a node), because work that moves much data should avoid a VPN. A
UDP socket that is connected to the other node has the local address of the route, also with policy routing (udp(7));
nothing is sent. The interface with this address has a hardware type. The alternatives: routing tables (several, and
different on each system), and round trips, which do not distinguish a tunnel from a distant node.

Direct links in the same network are not distinguished from routed ones. Most clusters are in one network, so this would
give all nodes the same score.

`daemon/parts` gives it to the roster.
"""

import contextlib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import trio

from .interfaces import hardware, local_addresses, source_towards

# Seconds between two checks. Interfaces change rarely (a VPN starts, a cable is connected).
CHECK_SECONDS = 60.0
# Types in if_arp.h: PPP, TUNNEL, TUNNEL6, SIT, IPGRE, IP6GRE, NONE (tun, WireGuard).
_TUNNELS = frozenset({512, 768, 769, 776, 778, 823, 65534})
_THUNDERBOLT = "thunderbolt-net"
_INTERFACES = Path("/sys/class/net")
# Limit of cached links, equal to the default of `gossip.max_members`. Without it, old addresses would pile up.
_REMEMBERED = 20_000


class Link(NamedTuple):
    """The link to a node. `network_class`: `vpn` through a tunnel, else empty. `fast`: by a Thunderbolt cable."""

    network_class: str = ""
    fast: bool = False


PLAIN = Link()
VPN = Link(network_class="vpn")
CABLE = Link(fast=True)


class Links:
    """The links to other nodes, by their address."""

    def __init__(self) -> None:
        self._special: Mapping[str, Link] = {}
        self._known: dict[str, Link] = {}

    def to(self, host: str) -> Link:
        """Returns the link to this address. On a machine without tunnels and cables, all links are plain."""
        if not self._special:
            return PLAIN
        link = self._known.get(host)
        if link is None:
            if len(self._known) >= _REMEMBERED:
                self._known.clear()
            link = self._known[host] = _link_to(host, self._special)
        return link

    @trio.lowlevel.enable_ki_protection
    async def watch(self, changed: Callable[[], None]) -> None:
        """Checks interfaces and routes every `CHECK_SECONDS`, and calls `changed` after a change."""
        while True:
            await self.check(changed)
            await trio.sleep(CHECK_SECONDS)

    async def check(self, changed: Callable[[], None]) -> None:
        """Reads interfaces and routes once, and calls `changed` if a link changed.

        Reads in a thread, because thousands of route lookups would block the event loop.
        """
        hosts = tuple(self._known)
        special, known = await trio.to_thread.run_sync(_read_links, hosts, abandon_on_cancel=True)
        if special != self._special or any(self._known.get(host) != link for host, link in known.items()):
            self._special, self._known = special, known
            changed()


def _read_links(hosts: Iterable[str]) -> tuple[Mapping[str, Link], dict[str, Link]]:
    """Returns the `special_addresses`, and the link to each host; no links if all of them are plain."""
    special = special_addresses()
    return special, {host: _link_to(host, special) for host in hosts} if special else {}


def _link_to(host: str, special: Mapping[str, Link]) -> Link:
    return special.get(source_towards(host) or "", PLAIN)


def special_addresses() -> Mapping[str, Link]:
    """Returns the local addresses on tunnels and Thunderbolt cables; on Linux only."""
    return {str(own.host): link for own in local_addresses() if (link := _kind(own.interface)) is not PLAIN}


def _kind(name: str) -> Link:
    # ZeroTier and OpenVPN can make a tunnel that looks like Ethernet.
    if hardware(name) in _TUNNELS or (_INTERFACES / name / "tun_flags").exists():
        return VPN
    with contextlib.suppress(OSError):
        if (_INTERFACES / name / "device" / "driver").readlink().name == _THUNDERBOLT:
            return CABLE
    return PLAIN
