"""Chooses the gossip address of a new node from the kernel's address and routing tables.

No packet is sent. The module also builds the hints that `shoal init` shows if the seeds in a join token seem
unreachable.
"""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Sequence

from ....gossip.values.address import address_text
from ....gossip.values.member import Address
from ...config.addresses import GOSSIP_PORT, is_non_loopback_ip, is_wildcard_address
from ...config.own_address import OwnAddress, format_setting_host, parse_bind_setting
from ...config.settings import GossipConfig
from ...errors import AddressUnusable, NoRoute, UsageError
from ...net.address_choice import address_with_port, choose_local_host
from ...net.advertise import choose_advertised_address, routable_local_addresses
from ...net.interfaces import LocalAddress, local_addresses, source_address_for

# VirtualBox and QEMU give every virtual machine this same address, each behind a separate NAT.
_VM_NAT_ADDRESS = "10.0.2.15"
# Network interfaces whose names have these prefixes lead only to containers and virtual machines on this host.
_HOST_ONLY_INTERFACE_PREFIXES = ("docker", "br-", "virbr", "podman", "cni", "lxcbr", "lxdbr")


def choose_bind_setting(seeds: Sequence[Address], port: int | None = None) -> str:
    """Chooses the value of the setting `gossip.bind` for a new node.

    The node uses the local address on the route to the seeds, or else on the default route, or else its only address.

    If possible, the result is the subnet of the chosen address, because a subnet is the most stable choice: an address
    can change with the next DHCP lease, and an interface name with the next PCI card. The address itself is returned if
    the agent would not pick that same address from the subnet.

    Raises:
        UsageError: this machine has no address, or has several addresses and no route that decides between them.
    """
    try:
        (host, _), _ = choose_advertised_address(None, ("::", GOSSIP_PORT), seeds)
    except NoRoute:
        stable_hosts = dict.fromkeys(map(_to_stable_address, routable_local_addresses(v6=True)))
        # Prefer IPv4 to IPv6, and use a link-local address only as a last resort.
        candidates = routable_local_addresses(v6=False) or list(stable_hosts) or _list_link_local_addresses()
        host = _require_single_address(candidates)
    host = _to_stable_address(host)

    # For the first node of a cluster, avoid the address behind a virtual machine's NAT, which no other node can reach.
    if not seeds and host == _VM_NAT_ADDRESS and (alternatives := other_reachable_addresses(host)):
        host = _require_single_address([str(address.host) for address in alternatives])

    # Return the subnet instead of the address, if the agent would pick this same address from the subnet.
    if is_non_loopback_ip(host):
        for address in local_addresses():
            network_rule = OwnAddress(network=address.network, port=port)
            is_network_of_host = str(address.host) == host and address.network is not None
            if is_network_of_host and choose_local_host(network_rule).host == host:
                return str(network_rule)
    return address_text((host, port or GOSSIP_PORT))


def find_bind_fallback(bind: str) -> str:
    """Returns the network in which the agent should pick an address if the fixed address in `bind` disappears.

    For an address without a network, such as a VPN's /32, returns the name of its interface. Returns "" unless `bind`
    is a non-loopback address of this machine.
    """
    host = format_setting_host(parse_bind_setting(bind))
    for address in local_addresses():
        if str(address.host) == host and not address.host.is_loopback:
            return str(address.network or address.interface)
    return ""


def _to_stable_address(host: str) -> str:
    """Returns the stable address in the same network if `host` is a temporary IPv6 address, and otherwise `host`.

    The kernel prefers temporary addresses as the source of a route, but they expire.
    """
    for address in local_addresses():
        if str(address.host) == host and address.host.version == 6 and address.is_secondary and address.network:
            return choose_local_host(OwnAddress(network=address.network)).host
    return host


def suggest_bind_for_seeds(gossip: GossipConfig, seeds: Sequence[Address]) -> str | None:
    """Suggests a new `gossip.bind` if no route to a remote seed uses the configured address.

    That happens, for example, after the cluster has moved to a VPN. Returns None if no change is needed, if
    `gossip.advertise` is set, if the bind address is a wildcard, or if no remote seed has a route.
    """
    own_hosts = routable_local_addresses(v6=True)
    remote_seeds = [(host, port) for host, port in seeds if host not in own_hosts and is_non_loopback_ip(host)]
    route_sources = {_to_stable_address(source) for host, _ in remote_seeds if (source := source_address_for(host))}
    if gossip.advertise is not None or not route_sources:
        return None
    # Ignore AddressUnusable, which means that the configured network is gone. A new address is then suggested too.
    with contextlib.suppress(AddressUnusable):
        bound_host = choose_local_host(gossip.bind).host
        if is_wildcard_address(bound_host) or bound_host in route_sources:
            return None
    port = gossip.bind.port if isinstance(gossip.bind, OwnAddress) else gossip.bind[1]
    return choose_bind_setting(remote_seeds, None if port == GOSSIP_PORT else port)


def _list_link_local_addresses() -> list[str]:
    """Returns this machine's link-local IPv4 addresses (169.254/16).

    Two machines that are connected directly by a cable may have no other addresses.
    """
    return [
        str(address.host) for address in local_addresses() if address.host.version == 4 and address.host.is_link_local
    ]


def other_reachable_addresses(host: str) -> list[LocalAddress]:
    """Returns this machine's IPv4 addresses, except `host`, that other machines may be able to reach."""
    usable = set(routable_local_addresses(v6=False)) - {host}
    return [
        address
        for address in local_addresses()
        if str(address.host) in usable and not address.interface.startswith(_HOST_ONLY_INTERFACE_PREFIXES)
    ]


def hint_if_seeds_are_own_address(seeds: Sequence[Address], own_port: int) -> str | None:
    """Returns advice for the user if every seed in a join token is this node's own address, and otherwise None."""
    own_hosts = routable_local_addresses(v6=True)
    if not all(host in own_hosts and port == own_port for host, port in seeds):
        return None
    host = seeds[0][0]
    networks = " or ".join(str(address.network or address.host) for address in other_reachable_addresses(host))
    return (
        f"the token's address {host} is this machine's own too, as behind the NAT of virtual machines. Run shoal init"
        f" --force --bind {networks or 'NETWORK'} on the first machine, with a network that both share; then join here"
        f" with the new token, --force and the same --bind. On the first machine itself, add --force --bind {host}"
    )


def hint_if_seeds_are_in_other_network(seeds: Sequence[Address]) -> str | None:
    """Returns advice for the user if no seed in a join token is in one of this machine's subnets.

    Returns None if any seed is in a local subnet, is a loopback address, or is a host name. Also returns None if this
    machine has no subnet that other machines could share.
    """
    link_local = [address for address in local_addresses() if str(address.host) in _list_link_local_addresses()]
    own_addresses = (*other_reachable_addresses(""), *link_local)
    networks = [address.network for address in own_addresses if address.network is not None]
    try:
        seed_ips = [ipaddress.ip_address(host) for host, _ in seeds]
    except ValueError:
        return None
    if not networks or any(ip.is_loopback or ip in network for ip in seed_ips for network in networks):
        return None
    networks_text = " or ".join(map(str, networks))
    return (
        f"the token's address {seed_ips[0]} is in no network of this machine."
        f" If the first machine is in {networks_text} too,"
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


def resolve_bind_address(gossip: GossipConfig) -> Address:
    """Returns the gossip address that an agent with this configuration would bind if it started now.

    Raises AddressUnusable if `gossip.bind` matches no usable address of this machine.
    """
    return address_with_port(choose_local_host(gossip.bind), gossip.bind, GOSSIP_PORT)


def resolve_advertised_address(gossip: GossipConfig) -> Address:
    """Returns the address that an agent with this configuration would advertise to other nodes.

    Raises BadConfiguration if no address can be chosen.
    """
    return choose_advertised_address(gossip.advertise, resolve_bind_address(gossip), gossip.seeds)[0]
