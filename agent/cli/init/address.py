"""Chooses the gossip address of a new node from the kernel's address and routing tables.

No packet is sent. The module also words the hints that `shoal init` shows if the seeds in a join token seem
unreachable.
"""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Sequence

from ....gossip.values.address import address_text
from ....gossip.values.member import Address
from ...config.addresses import GOSSIP_PORT, is_non_loopback_ip, is_wildcard
from ...config.own_address import OwnAddress, host_text, parse_bind_setting
from ...config.settings import GossipConfig
from ...errors import AddressUnusable, NoRoute, UsageError
from ...net.address_choice import address_with_port, choose_local_host
from ...net.advertise import choose_advertised_address, routable_local_addresses
from ...net.interfaces import LocalAddress, local_addresses, source_address_for

# VirtualBox and QEMU give every virtual machine this same address, each behind a separate NAT.
_VM_NAT_ADDRESS = "10.0.2.15"
# Network interfaces whose names have these prefixes lead only to containers and virtual machines on this host.
_HOST_ONLY_INTERFACE_PREFIXES = ("docker", "br-", "virbr", "podman", "cni", "lxcbr", "lxdbr")


def chosen_bind(seeds: Sequence[Address], port: int | None = None) -> str:
    """Returns `gossip.bind` for the address on the route to the seeds, else on the default route, else the only one.

    The result is the address's network, if that selects this address. The address itself can change with the next DHCP
    lease, and the name of its interface with the next PCI card.

    Raises:
        UsageError: this machine has no address, or several and no route.
    """
    try:
        (host, _), _ = choose_advertised_address(None, ("::", GOSSIP_PORT), seeds)
    except NoRoute:
        stable = dict.fromkeys(map(_to_stable_address, routable_local_addresses(v6=True)))
        host = _require_single_address(
            routable_local_addresses(v6=False) or list(stable) or _list_link_local_addresses()
        )
    host = _to_stable_address(host)
    if not seeds and host == _VM_NAT_ADDRESS and (others := other_addresses(host)):
        host = _require_single_address([str(address.host) for address in others])
    for address in local_addresses() if is_non_loopback_ip(host) else ():
        rule = OwnAddress(network=address.network, port=port)
        if str(address.host) == host and address.network is not None and choose_local_host(rule).host == host:
            return str(rule)
    return address_text((host, port or GOSSIP_PORT))


def fallback_for(bind: str) -> str:
    """Returns the network of an address that `chosen_bind` has pinned, or for a VPN's /32 its interface; else ""."""
    host = host_text(parse_bind_setting(bind))
    own = (each for each in local_addresses() if str(each.host) == host and not each.host.is_loopback)
    return next((str(each.network or each.interface) for each in own), "")


def _to_stable_address(host: str) -> str:
    """Returns the stable address in the same network if `host` is a temporary IPv6 address, and otherwise `host`.

    The kernel prefers temporary addresses as the source of a route, but they expire.
    """
    for address in local_addresses():
        if str(address.host) == host and address.host.version == 6 and address.is_secondary and address.network:
            return choose_local_host(OwnAddress(network=address.network)).host
    return host


def bind_on_route(gossip: GossipConfig, seeds: Sequence[Address]) -> str | None:
    """Returns another `gossip.bind` if the routes to the seeds all avoid the present one, as after a move to a VPN."""
    own = routable_local_addresses(v6=True)
    others = [seed for seed in seeds if seed[0] not in own and is_non_loopback_ip(seed[0])]
    sources = {_to_stable_address(source) for host, _ in others if (source := source_address_for(host))}
    if gossip.advertise is not None or not sources:
        return None
    with contextlib.suppress(AddressUnusable):  # its network is gone
        if is_wildcard(host := choose_local_host(gossip.bind).host) or host in sources:
            return None
    port = gossip.bind.port if isinstance(gossip.bind, OwnAddress) else gossip.bind[1]
    return chosen_bind(others, None if port == GOSSIP_PORT else port)


def _list_link_local_addresses() -> list[str]:
    """Returns this machine's link-local IPv4 addresses (169.254/16).

    Two machines that are connected directly by a cable may have no other addresses.
    """
    return [
        str(address.host) for address in local_addresses() if address.host.version == 4 and address.host.is_link_local
    ]


def other_addresses(host: str) -> list[LocalAddress]:
    """Returns this machine's IPv4 addresses, except `host`, that other machines may be able to reach."""
    usable = set(routable_local_addresses(v6=False)) - {host}
    return [
        address
        for address in local_addresses()
        if str(address.host) in usable and not address.interface.startswith(_HOST_ONLY_INTERFACE_PREFIXES)
    ]


def same_address_hint(seeds: Sequence[Address], own_port: int) -> str | None:
    """Says what to do if the token's addresses lead to this very node; None if they do not."""
    own = routable_local_addresses(v6=True)
    if not all(host in own and port == own_port for host, port in seeds):
        return None
    host = seeds[0][0]
    shared = " or ".join(str(each.network or each.host) for each in other_addresses(host))
    return (
        f"the token's address {host} is this machine's own too, as behind the NAT of virtual machines. Run shoal init"
        f" --force --bind {shared or 'NETWORK'} on the first machine, with a network that both share; then join here"
        f" with the new token, --force and the same --bind. On the first machine itself, add --force --bind {host}"
    )


def other_network_hint(seeds: Sequence[Address]) -> str | None:
    """Says what to do if the token's addresses lie in no network of this machine; None if one does, or is a name."""
    cables = [each for each in local_addresses() if str(each.host) in _list_link_local_addresses()]
    networks = [each.network for each in (*other_addresses(""), *cables) if each.network is not None]
    try:
        hosts = [ipaddress.ip_address(host) for host, _ in seeds]
    except ValueError:
        return None
    if not networks or any(host.is_loopback or host in network for host in hosts for network in networks):
        return None
    shared = " or ".join(map(str, networks))
    return (
        f"the token's address {hosts[0]} is in no network of this machine. If the first machine is in {shared} too,"
        f" run shoal init --force --bind {networks[0]} there; then join here with the new token and --force"
    )


def _require_single_address(hosts: Sequence[str]) -> str:
    """Returns the only item of `hosts`. Raises UsageError, with advice on `--bind`, if there are none or several."""
    if not hosts:
        hint = "connect the network; for a cluster on this machine alone, add --bind 127.0.0.1"
        raise UsageError("this machine has no address that other machines can reach", hint=hint)
    if len(hosts) > 1:
        raise UsageError(
            f"this machine has several addresses, and no route shows which one the others reach: {', '.join(hosts)}",
            hint=f"choose one, for example with --bind {hosts[0]}",
        )
    return hosts[0]


def bound_address(gossip: GossipConfig) -> Address:
    """Returns the gossip address that an agent with this configuration would bind if it started now.

    Raises AddressUnusable if `gossip.bind` matches no usable address of this machine.
    """
    return address_with_port(choose_local_host(gossip.bind), gossip.bind, GOSSIP_PORT)


def announced_address(gossip: GossipConfig) -> Address:
    """Returns the address that an agent with this configuration would advertise to other nodes.

    Raises BadConfiguration if no address can be chosen.
    """
    return choose_advertised_address(gossip.advertise, bound_address(gossip), gossip.seeds)[0]
