"""Parses `gossip.bind` and `gossip.advertise`, the settings for this machine's own address.

Each setting is either a fixed address or a rule (`OwnAddress`). A rule names an interface (`eth0`) or a network
(`10.0.0.0/8`), and means whichever address this machine has there. With a rule, all machines can share one
configuration. `net.address_choice` resolves a rule to an address, at startup and again when addresses change.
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
_INTERFACE_NAME_PATTERN = re.compile(r"(?=.*[A-Za-z])[A-Za-z0-9_][A-Za-z0-9_.@-]{0,14}")
_PORT_PATTERN = re.compile(r"[0-9]{1,5}")
_LOOPBACK_INTERFACES = ("lo", "lo0")
_EXPECTED_FORMS_MESSAGE = (
    "expected an IP address, an interface such as eth0, or a network such as 10.0.0.0/8, with or without a port"
)


@attrs.frozen
class OwnAddress:
    """Specifies an IP address of this machine indirectly, by naming its `interface` or the `network` that contains it.

    `port` is None if the user gave no port.
    """

    interface: str = ""
    network: IpNetwork | None = None
    port: int | None = None

    @property
    def is_loopback(self) -> bool:
        """True if the configured interface or network is loopback, which other machines cannot reach."""
        return self.interface in _LOOPBACK_INTERFACES if self.network is None else self.network.is_loopback

    def __str__(self) -> str:
        interface_or_network = self.interface or str(self.network)
        if self.port is None:
            return interface_or_network
        return address_text((interface_or_network, self.port))


class PinnedAddress(tuple[str, int]):  # noqa: SLOT001 - a tuple cannot have slots
    """A fixed (host, port) to bind, with a `fallback` for the case that the machine loses this IP address.

    The fallback names an interface or a network, and the agent then binds the machine's address there. `shoal init`
    writes such addresses to the configuration.
    """

    fallback: OwnAddress


AddressSetting = Address | OwnAddress


def add_fallback_to_bind_address(setting: AddressSetting, fallback: str) -> AddressSetting:
    """Adds a fallback interface or network to a fixed bind address, for use if the machine loses that address.

    Two kinds of setting are returned unchanged:

    - A setting that already names an interface or a network.
    - A loopback address. Gossip on loopback may be unencrypted, so it must never move to a network address.
    """
    if isinstance(setting, OwnAddress) or not is_non_loopback(setting):
        return setting
    if (rule := _parse_interface_or_network(fallback, lowest_port=1)) is None:
        raise InvalidAddress(f"expected a network or an interface as its fallback, got {fallback!r}")
    pinned = PinnedAddress(setting)
    pinned.fallback = rule
    return pinned


def parse_bind_setting(value: object) -> AddressSetting:
    """Parses the setting `gossip.bind`, which is an IP address, an interface or a network, with an optional port.

    `:7931` means all addresses, `localhost` means 127.0.0.1, and port 0 means any free port.
    """
    if isinstance(value, str):
        value = _resolve_localhost(value)
        if value.startswith(":") and _PORT_PATTERN.fullmatch(value[1:]):
            value = f"0.0.0.0{value}"  # noqa: S104 the configuration asks for all addresses
        elif (rule := _parse_interface_or_network(value, lowest_port=0)) is not None:
            return attrs.evolve(rule, port=GOSSIP_PORT if rule.port is None else rule.port)
    return _parse_fixed_address(parse_bind_address, value)


def parse_advertise_setting(value: object) -> AddressSetting | None:
    """Parses the setting `gossip.advertise`: an IP address, an interface or a network. Returns None for "".

    If the user gave no port, the port is 0 for an IP address, and None for an interface or network. Both mean that the
    port of `gossip.bind` is advertised.
    """
    if value == "":
        return None
    if not isinstance(value, str):
        return _parse_fixed_address(parse_advertised_address, value)
    value = _resolve_localhost(value)
    if (rule := _parse_interface_or_network(value, lowest_port=1)) is not None:
        return rule
    host, port = _parse_fixed_address(parse_advertised_address, value)
    has_explicit_port = bool(split_host_port(value)[1])
    return host, port if has_explicit_port else 0


def format_setting_host(setting: AddressSetting) -> str:
    """Returns the IP address, interface name or network of an address setting as text, without the port."""
    return setting.interface or str(setting.network) if isinstance(setting, OwnAddress) else setting[0]


def ip_version_of_setting(setting: AddressSetting | None) -> int:
    """Returns the IP version of an address setting: 4, 6, or 0 if either is possible (None, an interface, or `::`)."""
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
    host_part, port_text = split_host_port(text)
    port = parse_port(port_text, lowest_port) if port_text else None
    if "/" in host_part:
        return OwnAddress(network=_parse_network(host_part), port=port)
    if _INTERFACE_NAME_PATTERN.fullmatch(host_part) and not _is_ip_address(host_part):
        return OwnAddress(interface=host_part, port=port)
    return None


def _parse_network(text: str) -> IpNetwork:
    """Parses a network in CIDR notation.

    For a text with host bits set, such as `10.0.0.7/8`, the error suggests `10.0.0.0/8` or `10.0.0.7`.
    """
    try:
        return ipaddress.ip_network(text)
    except ValueError:
        pass
    try:
        network = ipaddress.ip_network(text, strict=False)
    except ValueError:
        raise InvalidAddress(f"expected a network such as 10.0.0.0/8, got {text!r}") from None
    host = text.split("/", maxsplit=1)[0]
    raise InvalidAddress(f"expected a network, got {text!r}; did you mean {network}, or the address {host}?")


def _resolve_localhost(text: str) -> str:
    """Replaces the host `localhost` with 127.0.0.1, so that it is not parsed as the name of an interface.

    Also raises InvalidAddress for an IPv6 address that has a port but no brackets.
    """
    _require_ipv6_brackets(text)
    return text.replace("localhost", "127.0.0.1", 1) if text.partition(":")[0] == "localhost" else text


def _require_ipv6_brackets(text: str) -> None:
    """Raises InvalidAddress if `text` appears to be an IPv6 address with a port but no brackets.

    Without this check, the port in `fd00::1:7931` would silently be parsed as the last group of the address.
    """
    host, _, port = text.rpartition(":")
    if host.count(":") < 2 or text.startswith("[") or not _PORT_PATTERN.fullmatch(port):
        return
    if not _is_ip_address(host):
        return
    # A text such as `fd00::1:7931` is ambiguous. Assume that it ends in a port if the number is one of shoal's default
    # ports, or if the whole text is not a valid IPv6 address.
    if int(port) in (GOSSIP_PORT, HTTP_PORT) or not _is_ip_address(text):
        raise InvalidAddress(f"expected brackets around an IPv6 address with a port: [{host}]:{port}, got {text!r}")


def _is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _parse_fixed_address(parse: Callable[[object], Address | None], value: object) -> Address:
    """Parses an IP address with `parse`. If `value` is not an IP address, the error lists all accepted forms."""
    try:
        address = parse(value)
    except InvalidAddress as error:
        if str(error).startswith("expected an IP address"):
            raise InvalidAddress(f"{_EXPECTED_FORMS_MESSAGE}, got {value!r}") from None
        raise
    if address is None:
        raise InvalidAddress(f"{_EXPECTED_FORMS_MESSAGE}, got {value!r}")
    return address
