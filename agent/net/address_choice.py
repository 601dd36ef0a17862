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
from ..config.own_address import AddressSetting, OwnAddress, PinnedAddress, ip_version_of_setting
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
    """Resolves a setting (a fixed address, an interface or a network) to one IP address of this machine.

    If several addresses match, these rules decide in order:

    1. Avoid link-local addresses. A machine assigns itself one in 169.254/16 when DHCP does not answer.
    2. Prefer primary to secondary addresses.
    3. Prefer IPv4 to IPv6.
    4. Take the address that the kernel lists first.

    Raises:
        AddressUnusable: no address matches at the moment. One may appear later, through DHCP, a VPN or a new device.
    """
    if not isinstance(setting, OwnAddress | PinnedAddress):
        # The setting is a fixed (host, port) pair without a fallback.
        return ChosenHost(setting[0])
    candidates = list(local_addresses() if addresses is None else addresses)
    if isinstance(setting, PinnedAddress):
        return _choose_configured_ip_or_fallback(setting, candidates)

    matching = [address for address in candidates if _matches_interface_or_network(setting, address)]
    if not matching:
        raise AddressUnusable(str(setting), _explain_why_no_address_matches(setting, candidates), errno.EADDRNOTAVAIL)
    best = min(matching, key=_address_preference_key)
    return ChosenHost(_format_ip_with_zone(best), _explain_address_choice(setting, best, matching))


def _explain_address_choice(rule: OwnAddress, chosen: LocalAddress, matching: list[LocalAddress]) -> str:
    """Returns a phrase such as "the address of eth0 for network 10.0.0.0/8, the first of 2"."""
    if rule.network is not None:
        reason = f"the address of {chosen.interface} for network {rule.network}"
    else:
        reason = f"the address for interface {rule.interface}"
    comparable_count = sum(address.host.is_link_local == chosen.host.is_link_local for address in matching)
    return f"{reason}, the first of {comparable_count}" if comparable_count > 1 else reason


def _choose_configured_ip_or_fallback(pinned: PinnedAddress, addresses: list[LocalAddress]) -> ChosenHost:
    """Returns the configured IP address if this machine still has it, or else a substitute.

    The substitute is the machine's address on the fallback interface or network. If there is no usable substitute, the
    configured address is returned anyway.
    """
    pinned_host = pinned[0]
    if pinned_host not in map(_format_ip_with_zone, addresses):
        # Accept as a substitute only a routable address of the same IP version. For example, a VPN interface that is
        # down may still have a link-local or IPv6 address, but other nodes cannot reach that address.
        same_version = (address for address in addresses if address.host.version == ip_version_of_setting(pinned))
        usable = [address for address in same_version if not (address.host.is_link_local or address.host.is_loopback)]
        with contextlib.suppress(AddressUnusable):
            fallback = choose_local_host(pinned.fallback, usable)
            return ChosenHost(fallback.host, f"{fallback.why}, while {pinned_host} is gone")
    return ChosenHost(pinned_host)


def address_with_port(choice: ChosenHost, setting: AddressSetting, default_port: int) -> Address:
    """Returns the chosen host with the port from `setting`, or with `default_port` if the setting has no port."""
    configured_port = setting.port if isinstance(setting, OwnAddress) else setting[1]
    return choice.host, default_port if configured_port is None else configured_port


def _matches_interface_or_network(rule: OwnAddress, address: LocalAddress) -> bool:
    if rule.network is not None:
        return address.host.version == rule.network.version and address.host in rule.network
    return address.interface == rule.interface


def _address_preference_key(address: LocalAddress) -> tuple[bool, bool, bool]:
    """Returns a sort key that puts link-local addresses last, then prefers primary addresses, and then IPv4."""
    return address.host.is_link_local, address.is_secondary, address.host.version == 6


def _format_ip_with_zone(address: LocalAddress) -> str:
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
