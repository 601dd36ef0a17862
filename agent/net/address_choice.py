"""Chooses the address that a rule of the configuration selects, and gives the reason."""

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

# Limit of addresses or interfaces in one error message, so that it stays readable.
_SHOWN = 8


@attrs.frozen
class ChosenHost:
    """A chosen host address. `why`: the reason for the choice; "" if the configuration gives the address itself."""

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
        return _choose_pinned_or_fallback(setting, known)
    matching = sorted((address for address in known if _matches_rule(setting, address)), key=_preference_key)
    if not matching:
        raise AddressUnusable(str(setting), _explain_no_match(setting, known), errno.EADDRNOTAVAIL)
    best = matching[0]
    of = f" of {best.interface}" if setting.network is not None else ""
    equals = sum(address.host.is_link_local == best.host.is_link_local for address in matching)
    more = f", the first of {equals}" if equals > 1 else ""
    what = f"network {setting.network}" if setting.network is not None else f"interface {setting.interface}"
    return ChosenHost(_format_host(best), f"the address{of} for {what}{more}")


def _choose_pinned_or_fallback(pinned: PinnedAddress, addresses: list[LocalAddress]) -> ChosenHost:
    if pinned[0] not in map(_format_host, addresses):
        # A VPN that is down may keep a link-local or IPv6 address, at which the other nodes do not reach this one.
        alike = (each for each in addresses if each.host.version == ip_version(pinned))
        usable = [each for each in alike if not (each.host.is_link_local or each.host.is_loopback)]
        with contextlib.suppress(AddressUnusable):
            other = choose_local_host(pinned.fallback, usable)
            return ChosenHost(other.host, f"{other.why}, while {pinned[0]} is gone")
    return ChosenHost(pinned[0])


def address_with_port(choice: ChosenHost, setting: AddressSetting, default_port: int) -> Address:
    """Returns the chosen address, with the port of the rule, or `default_port` if it has none."""
    given = setting.port if isinstance(setting, OwnAddress) else setting[1]
    return choice.host, default_port if given is None else given


def _matches_rule(rule: OwnAddress, address: LocalAddress) -> bool:
    if rule.network is not None:
        return address.host.version == rule.network.version and address.host in rule.network
    return address.interface == rule.interface


def _preference_key(address: LocalAddress) -> tuple[bool, bool, bool]:
    return address.host.is_link_local, address.is_secondary, address.host.version == 6


def _format_host(address: LocalAddress) -> str:
    """A link-local IPv6 address is valid only with its interface."""
    needs_interface = address.host.version == 6 and address.host.is_link_local
    return f"{address.host}%{address.interface}" if needs_interface else str(address.host)


def _explain_no_match(rule: OwnAddress, addresses: list[LocalAddress]) -> str:
    if rule.network is not None:
        hosts = [str(address.host) for address in addresses if address.host.version == rule.network.version]
        return f"this machine has no address in this network now; it has {_format_short_list(hosts)}"
    names = list(dict.fromkeys(address.interface for address in addresses))
    close = closest_match(rule.interface, names)
    meant = f"; did you mean {close}?" if close else ""
    listed = _format_short_list(names)
    return f"no interface with this name has an address now; interfaces with an address: {listed}{meant}"


def _format_short_list(words: list[str]) -> str:
    return join_truncated(words[:_SHOWN], len(words)) or "none"
