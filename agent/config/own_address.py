"""Rules that select an address of this machine, so that all machines can have the same configuration.

`gossip.bind` and `gossip.advertise` accept an address, an interface (`eth0`), or a network (`10.0.0.0/8`: the machine's
address in this network). `net.address_choice` finds the address at the start, and again when addresses change.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable

import attrs

from ...gossip.values.address import address_text
from ...gossip.values.member import Address
from .addresses import (
    GOSSIP_PORT,
    HTTP_PORT,
    InvalidAddress,
    is_non_loopback_ip,
    parse_advertised_address,
    parse_bind_address,
    parse_port,
    split_host_port,
)

IpNetwork = ipaddress.IPv4Network | ipaddress.IPv6Network

# Linux limits interface names to 15 characters. A letter is required, so a misspelt IPv4 address does not match.
_INTERFACE = re.compile(r"(?=.*[A-Za-z])[A-Za-z0-9_][A-Za-z0-9_.@-]{0,14}")
_PORT = re.compile(r"[0-9]{1,5}")
_LOOPBACKS = ("lo", "lo0")
_EXPECTED = "expected an IP address, an interface such as eth0, or a network such as 10.0.0.0/8, with or without a port"


@attrs.frozen
class OwnAddress:
    """A rule that selects an address of this machine, either by `interface` or by `network`.

    If `port` is None, the caller chooses the port.
    """

    interface: str = ""
    network: IpNetwork | None = None
    port: int | None = None

    @property
    def is_loopback(self) -> bool:
        """True if no other machine can reach the address."""
        return self.interface in _LOOPBACKS if self.network is None else self.network.is_loopback

    def __str__(self) -> str:
        where = self.interface or str(self.network)
        if self.port is None:
            return where
        return address_text((where, self.port))


class PinnedAddress(tuple[str, int]):  # noqa: SLOT001 - a tuple cannot have slots
    """An address that `shoal init` has chosen. While this machine lacks it, the rule `fallback` selects another."""

    fallback: OwnAddress


AddressSetting = Address | OwnAddress


def pin_with_fallback(setting: AddressSetting, fallback: str) -> AddressSetting:
    """Gives a fixed address the interface or network `fallback`. Loopback gets none, because it needs no key."""
    if isinstance(setting, OwnAddress) or not is_non_loopback(setting):
        return setting
    if (rule := _parse_interface_or_network(fallback, lowest_port=1)) is None:
        raise InvalidAddress(f"expected a network or an interface as its fallback, got {fallback!r}")
    pinned = PinnedAddress(setting)
    pinned.fallback = rule
    return pinned


def parse_bind_setting(value: object) -> AddressSetting:
    """Parses `gossip.bind`. `:7931`: all addresses; `localhost`: 127.0.0.1; port 0: any free port."""
    if isinstance(value, str):
        value = _resolve_localhost(value)
        if value.startswith(":") and _PORT.fullmatch(value[1:]):
            value = f"0.0.0.0{value}"  # noqa: S104 the configuration asks for all addresses
        elif (rule := _parse_interface_or_network(value, lowest_port=0)) is not None:
            return attrs.evolve(rule, port=GOSSIP_PORT if rule.port is None else rule.port)
    return _parse_fixed_address(parse_bind_address, value)


def parse_advertise_setting(value: object) -> AddressSetting | None:
    """Parses `gossip.advertise`; returns None for an empty text.

    A missing port becomes 0 (None in an `OwnAddress`), which stands for the port of `gossip.bind`.
    """
    if value == "":
        return None
    if not isinstance(value, str):
        return _parse_fixed_address(parse_advertised_address, value)
    value = _resolve_localhost(value)
    if (rule := _parse_interface_or_network(value, lowest_port=1)) is not None:
        return rule
    host, port = _parse_fixed_address(parse_advertised_address, value)
    return host, port if split_host_port(value)[1] else 0


def host_text(setting: AddressSetting) -> str:
    """Returns the host of a fixed address, or the interface or network of a rule."""
    return setting.interface or str(setting.network) if isinstance(setting, OwnAddress) else setting[0]


def ip_version(setting: AddressSetting | None) -> int:
    """Returns the IP version, 4 or 6. Returns 0 if both are possible: for None, an interface, or the IPv6 wildcard."""
    if isinstance(setting, OwnAddress):
        return 0 if setting.network is None else setting.network.version
    return 0 if setting is None or setting[0] == "::" else ipaddress.ip_address(setting[0]).version


def is_non_loopback(setting: AddressSetting) -> bool:
    """Returns True if the setting is not loopback, so other machines may be able to reach the address."""
    if isinstance(setting, OwnAddress):
        return not setting.is_loopback
    return is_non_loopback_ip(setting[0])


def _parse_interface_or_network(text: str, lowest_port: int) -> OwnAddress | None:
    """Parses an interface or a network, with an optional port. Returns None for other text, such as an IP address.

    Raises:
        InvalidAddress: the port or the network is invalid.
    """
    where, digits = split_host_port(text)
    port = parse_port(digits, lowest_port) if digits else None
    if "/" in where:
        return OwnAddress(network=_parse_network(where), port=port)
    if _INTERFACE.fullmatch(where) and not _is_ip_address(where):
        return OwnAddress(interface=where, port=port)
    return None


def _parse_network(text: str) -> IpNetwork:
    try:
        return ipaddress.ip_network(text)
    except ValueError:
        pass
    try:
        meant = ipaddress.ip_network(text, strict=False)
    except ValueError:
        raise InvalidAddress(f"expected a network such as 10.0.0.0/8, got {text!r}") from None
    raise InvalidAddress(
        f"expected a network, got {text!r}; did you mean {meant}, or the address {text.split('/', maxsplit=1)[0]}?"
    )


def _resolve_localhost(text: str) -> str:
    """Replaces `localhost` by its address, because it would be read as the name of an interface."""
    _require_ipv6_brackets(text)
    return text.replace("localhost", "127.0.0.1", 1) if text.partition(":")[0] == "localhost" else text


def _require_ipv6_brackets(text: str) -> None:
    """Raises InvalidAddress for an IPv6 address with a port but no brackets: the port could pass as part of it."""
    host, _, port = text.rpartition(":")
    if host.count(":") < 2 or text.startswith("[") or not _PORT.fullmatch(port):
        return
    if _is_ip_address(host) and (int(port) in (GOSSIP_PORT, HTTP_PORT) or not _is_ip_address(text)):
        raise InvalidAddress(f"expected brackets around an IPv6 address with a port: [{host}]:{port}, got {text!r}")


def _is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _parse_fixed_address(parse: Callable[[object], Address | None], value: object) -> Address:
    """Parses an address with `check`. The error also mentions interfaces and networks."""
    try:
        address = parse(value)
    except InvalidAddress as error:
        if str(error).startswith("expected an IP address"):
            raise InvalidAddress(f"{_EXPECTED}, got {value!r}") from None
        raise
    if address is None:
        raise InvalidAddress(f"{_EXPECTED}, got {value!r}")
    return address
