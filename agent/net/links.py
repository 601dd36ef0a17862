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

from .interfaces import interface_hardware_type, local_addresses, source_address_for

# Seconds between two checks. Interfaces change rarely (a VPN starts, a cable is connected).
CHECK_SECONDS = 60.0
# Types in if_arp.h: PPP, TUNNEL, TUNNEL6, SIT, IPGRE, IP6GRE, NONE (tun, WireGuard).
_TUNNELS = frozenset({512, 768, 769, 776, 778, 823, 65534})
_THUNDERBOLT = "thunderbolt-net"
_INTERFACES = Path("/sys/class/net")
# Limit of cached links, equal to the default of `gossip.max_members`. Without it, old addresses would pile up.
_REMEMBERED = 20_000


class LinkKind(NamedTuple):
    """The link to a node. `network_class`: `vpn` through a tunnel, else empty. `fast`: by a Thunderbolt cable."""

    network_class: str = ""
    fast: bool = False


ORDINARY_LINK = LinkKind()
VPN_LINK = LinkKind(network_class="vpn")
THUNDERBOLT_LINK = LinkKind(fast=True)


class LinkClassifier:
    """The links to other nodes, by their address."""

    def __init__(self) -> None:
        self._special: Mapping[str, LinkKind] = {}
        self._known: dict[str, LinkKind] = {}

    def link_to(self, host: str) -> LinkKind:
        """Returns the link to this address. On a machine without tunnels and cables, all links are plain."""
        if not self._special:
            return ORDINARY_LINK
        link = self._known.get(host)
        if link is None:
            if len(self._known) >= _REMEMBERED:
                self._known.clear()
            link = self._known[host] = _classify_link(host, self._special)
        return link

    @trio.lowlevel.enable_ki_protection
    async def watch_routes(self, on_change: Callable[[], None]) -> None:
        """Checks interfaces and routes every `CHECK_SECONDS`, and calls `on_change` after a change."""
        while True:
            await self.refresh(on_change)
            await trio.sleep(CHECK_SECONDS)

    async def refresh(self, on_change: Callable[[], None]) -> None:
        """Reads interfaces and routes once, and calls `on_change` if a link changed.

        Reads in a thread, because thousands of route lookups would block the event loop.
        """
        hosts = tuple(self._known)
        special, known = await trio.to_thread.run_sync(_classify_links, hosts, abandon_on_cancel=True)
        if special != self._special or any(self._known.get(host) != link for host, link in known.items()):
            self._special, self._known = special, known
            on_change()


def _classify_links(hosts: Iterable[str]) -> tuple[Mapping[str, LinkKind], dict[str, LinkKind]]:
    """Returns the `vpn_and_thunderbolt_addresses`, and the link to each host; no links if all of them are plain."""
    special = vpn_and_thunderbolt_addresses()
    return special, {host: _classify_link(host, special) for host in hosts} if special else {}


def _classify_link(host: str, links_by_local_address: Mapping[str, LinkKind]) -> LinkKind:
    return links_by_local_address.get(source_address_for(host) or "", ORDINARY_LINK)


def vpn_and_thunderbolt_addresses() -> Mapping[str, LinkKind]:
    """Returns the local addresses on tunnels and Thunderbolt cables; on Linux only."""
    return {
        str(own.host): link
        for own in local_addresses()
        if (link := _classify_interface(own.interface)) is not ORDINARY_LINK
    }


def _classify_interface(name: str) -> LinkKind:
    # ZeroTier and OpenVPN can make a tunnel that looks like Ethernet.
    if interface_hardware_type(name) in _TUNNELS or (_INTERFACES / name / "tun_flags").exists():
        return VPN_LINK
    with contextlib.suppress(OSError):
        if (_INTERFACES / name / "device" / "driver").readlink().name == _THUNDERBOLT:
            return THUNDERBOLT_LINK
    return ORDINARY_LINK
