"""Gossips this machine's further IP addresses, and lists those of all members.

A program's connection may come from any address of its machine, such as a second interface's or a temporary IPv6
address. The relay of a worker on loopback (`jobs/lifecycle/loopback_relay`) must tell these from a stranger's.

The section is `[[PACKED_ADDRESS, ...]]`. A node that has only its gossip address publishes none.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Container, Iterable
from typing import Any

import trio

from ...capabilities.values.checks import Check, list_of, row_of
from ...gossip.values.member import Member, SectionKind
from ..node.sections import PayloadError, decode_msgpack, encode_msgpack
from .endpoint import CHECK_SECONDS
from .interfaces import LocalAddress, container_bridges, local_addresses

# Maximum number of further addresses that a node publishes, so that they fit into one datagram.
_MAX_ADDRESSES = 48
_SECTION = row_of({"hosts": list_of(Check(lambda value, _path: value), max_items=4 * _MAX_ADDRESSES)}, 1)


def encode_further_addresses(addresses: Iterable[LocalAddress], gossip_host: str, bridges: Container[str]) -> bytes:
    """Returns the section for this machine's addresses, or b"" if no connection to another node can come from them.

    The addresses on the `bridges` of containers are left out, because all machines have the same.
    """
    addresses = list(addresses)
    gossip_interfaces = {address.interface for address in addresses if str(address.host) == gossip_host}
    hosts = [
        address.host.packed
        for address in sorted(addresses, key=lambda address: address.interface not in gossip_interfaces)
        if str(address.host) != gossip_host and not (address.host.is_loopback or address.host.is_link_local)
        if address.interface in gossip_interfaces or address.interface not in bridges
    ]
    return encode_msgpack([sorted(set(hosts[:_MAX_ADDRESSES]))]) if hosts else b""


@trio.lowlevel.enable_ki_protection
async def publish_further_addresses(
    get_gossip_host: Callable[[], str], publish: Callable[[bytes], None], choose_deadline: Callable[[float], float]
) -> None:
    """Keeps the section up to date, until cancelled. `choose_deadline` turns a delay into the time to wake up."""
    published, seen = b"", None
    while True:
        gossip_host = get_gossip_host()
        # An agent on loopback has no members on other machines.
        addresses = [] if ipaddress.ip_address(gossip_host).is_loopback else local_addresses()
        if seen != (addresses, gossip_host):
            seen = addresses, gossip_host
            payload = encode_further_addresses(addresses, gossip_host, container_bridges() if addresses else ())
            if payload != published:
                publish(published := payload)
        await trio.sleep_until(choose_deadline(CHECK_SECONDS))


def list_member_hosts(member: Member) -> list[str]:
    """Returns a member's gossip address and the further ones that it has published. Invalid ones are left out."""
    hosts = [] if member.address is None else [member.address[0]]
    section = member.sections.get(SectionKind.ADDRESSES)
    # A lower generation means that the section was gossiped before the member's agent last restarted.
    if section is None or section.generation < member.generation:
        return hosts
    try:
        further: list[Any] = decode_msgpack(_SECTION, section.payload, "addresses")["hosts"]
    except PayloadError:
        return hosts
    return hosts + [str(ipaddress.ip_address(each)) for each in further if type(each) is bytes and len(each) in (4, 16)]


def list_local_networks(addresses: Iterable[LocalAddress], gossip_host: str, bridges: Container[str]) -> list[str]:
    """Returns the networks of this machine's containers, and each of its own addresses as a network.

    A bridge that has the gossip address does not count. In a container that acts as a machine, it leads to the LAN.
    """
    addresses = list(addresses)
    gossip_interfaces = {address.interface for address in addresses if str(address.host) == gossip_host}

    def is_of_containers(address: LocalAddress) -> bool:
        is_on_bridge = address.interface in bridges and address.interface not in gossip_interfaces
        # All links share the link-local network.
        return is_on_bridge and not address.host.is_link_local

    networks = ((is_of_containers(each) and each.network) or ipaddress.ip_network(each.host) for each in addresses)
    return [*dict.fromkeys(map(str, networks))]
