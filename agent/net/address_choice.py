"""Resolves `gossip.bind` or `gossip.advertise` to one of this machine's current IP addresses.

Such a setting is a fixed address or a rule. A rule names an interface or a network (see `config.own_address`).
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterable

import attrs

from ...capabilities.support.phrases import join_truncated
from ...capabilities.values.errors import closest_match
from ...gossip.values.member import Address
from ..config.own_address import AddressSetting, OwnAddress, PinnedAddress, ip_version
from ..errors import AddressUnusable
from .interfaces import LocalAddress, local_addresses

# An error message lists at most this many addresses or interfaces, so that it stays readable.
_MAX_ITEMS_IN_MESSAGE = 8


@attrs.frozen
class ChosenHost:
    """The local IP address that was selected for a bind or advertise setting.

    `why` explains the selection to the user. It is empty if the setting is that address itself.
    """

    host: str
    why: str = ""


def choose_local_host(setting: AddressSetting, addresses: Iterable[LocalAddress] | None = None) -> ChosenHost:
    """Returns the address of this machine that a rule selects.

    If several match, link-local addresses come last: a machine gives itself one in 169.254/16 while DHCP is silent.
    Then primary wins over secondary, and IPv4 over IPv6. The kernel's order breaks a tie.

    Raises:
        AddressUnusable: no address matches now. One may appear with DHCP, a VPN or a device.
    """
    if not isinstance(setting, OwnAddress | PinnedAddress):
        return ChosenHost(setting[0])
    known = list(local_addresses() if addresses is None else addresses)
    if isinstance(setting, PinnedAddress):
        return _choose_pinned_host_or_fallback(setting, known)
    matching = sorted(
        (address for address in known if _matches_interface_or_network(setting, address)), key=_address_preference_key
    )
    if not matching:
        raise AddressUnusable(str(setting), _explain_why_no_address_matches(setting, known), errno.EADDRNOTAVAIL)
    best = matching[0]
    of = f" of {best.interface}" if setting.network is not None else ""
    equals = sum(address.host.is_link_local == best.host.is_link_local for address in matching)
    more = f", the first of {equals}" if equals > 1 else ""
    what = f"network {setting.network}" if setting.network is not None else f"interface {setting.interface}"
    return ChosenHost(_format_host(best), f"the address{of} for {what}{more}")


def _choose_pinned_host_or_fallback(pinned: PinnedAddress, addresses: list[LocalAddress]) -> ChosenHost:
    if pinned[0] not in map(_format_host, addresses):
        # A VPN that is down may keep a link-local or IPv6 address, at which the other nodes do not reach this one.
        alike = (each for each in addresses if each.host.version == ip_version(pinned))
        usable = [each for each in alike if not (each.host.is_link_local or each.host.is_loopback)]
        with contextlib.suppress(AddressUnusable):
            other = choose_local_host(pinned.fallback, usable)
            return ChosenHost(other.host, f"{other.why}, while {pinned[0]} is gone")
    return ChosenHost(pinned[0])


def address_with_port(choice: ChosenHost, setting: AddressSetting, default_port: int) -> Address:
    """Returns the chosen host with the port from `setting`, or with `default_port` if the setting has no port."""
    configured_port = setting.port if isinstance(setting, OwnAddress) else setting[1]
    return choice.host, default_port if configured_port is None else configured_port


def _matches_interface_or_network(rule: OwnAddress, address: LocalAddress) -> bool:
    if rule.network is not None:
        return address.host.version == rule.network.version and address.host in rule.network
    return address.interface == rule.interface


def _address_preference_key(address: LocalAddress) -> tuple[bool, bool, bool]:
    """Returns a sort key that prefers routable to link-local addresses, then primary to secondary, then IPv4 to IPv6."""
    return address.host.is_link_local, address.is_secondary, address.host.version == 6


def _format_host(address: LocalAddress) -> str:
    """Formats the IP address. Appends `%interface` to a link-local IPv6 address, which is unusable without it."""
    needs_interface = address.host.version == 6 and address.host.is_link_local
    return f"{address.host}%{address.interface}" if needs_interface else str(address.host)


def _explain_why_no_address_matches(rule: OwnAddress, addresses: list[LocalAddress]) -> str:
    if rule.network is not None:
        hosts = [str(address.host) for address in addresses if address.host.version == rule.network.version]
        return f"this machine has no address in this network now; it has {_format_truncated_list(hosts)}"
    names = list(dict.fromkeys(address.interface for address in addresses))
    closest = closest_match(rule.interface, names)
    suggestion = f"; did you mean {closest}?" if closest else ""
    listed = _format_truncated_list(names)
    return f"no interface with this name has an address now; interfaces with an address: {listed}{suggestion}"


def _format_truncated_list(items: list[str]) -> str:
    return join_truncated(items[:_MAX_ITEMS_IN_MESSAGE], len(items)) or "none"
