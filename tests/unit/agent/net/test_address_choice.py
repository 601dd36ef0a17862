"""Selection of one of this machine's addresses by a rule."""

import ipaddress
import socket

import pytest
from shoal.agent.config.own_address import parse_bind_setting
from shoal.agent.errors import AddressUnusable
from shoal.agent.net.address_choice import ChosenHost, choose_local_host
from shoal.agent.net.interfaces import LocalAddress, _parse_address_message, local_addresses


def at(host, interface, **more):
    return LocalAddress(host=ipaddress.ip_address(host), interface=interface, **more)


MACHINE = [
    at("127.0.0.1", "lo"),
    at("172.17.0.1", "docker0"),
    at("10.0.0.9", "eth0", is_secondary=True),
    at("10.0.0.7", "eth0"),
    at("fe80::7", "eth0"),
    at("2001:db8::7", "eth0"),
    at("169.254.7.7", "eth1"),
    at("169.254.8.8", "eth2"),
    at("fe80::9", "eth2"),
    at("192.168.1.7", "eth1"),
    at("fe80::8", "usb0"),
]


@pytest.mark.parametrize(
    ("rule", "host", "why"),
    [
        ("10.0.0.7", "10.0.0.7", ""),
        ("eth1", "192.168.1.7", "the address for interface eth1"),
        ("eth0", "10.0.0.7", "the address for interface eth0, the first of 3"),
        ("10.0.0.0/8", "10.0.0.7", "the address of eth0 for network 10.0.0.0/8, the first of 2"),
        ("172.16.0.0/12", "172.17.0.1", "the address of docker0 for network 172.16.0.0/12"),
        ("2001:db8::/32", "2001:db8::7", "the address of eth0 for network 2001:db8::/32"),
        ("eth2", "169.254.8.8", "the address for interface eth2, the first of 2"),
        ("usb0", "fe80::8%usb0", "the address for interface usb0"),
    ],
)
def test_a_bind_rule_chooses_the_matching_address_and_gives_the_reason(rule, host, why):
    assert choose_local_host(parse_bind_setting(rule), MACHINE) == ChosenHost(host, why)


@pytest.mark.parametrize(
    ("rule", "says"),
    [
        ("eht0", r"eht0:7931 .*interfaces with an address: lo, docker0, eth0, eth1, eth2, usb0; did you mean eth0\?"),
        ("203.0.113.0/24", "no address in this network now; it has 127.0.0.1, 172.17.0.1"),
    ],
)
def test_a_bind_rule_that_matches_no_address_raises_a_temporary_error(rule, says):
    with pytest.raises(AddressUnusable, match=says) as caught:
        choose_local_host(parse_bind_setting(rule), MACHINE)
    assert caught.value.is_temporary


def test_bind_error_says_none_when_no_interface_has_an_address():
    with pytest.raises(AddressUnusable, match="interfaces with an address: none"):
        choose_local_host(parse_bind_setting("eth0"), [])


# Answers of the kernel


@pytest.mark.skipif(not hasattr(socket, "AF_NETLINK"), reason="Linux tells by netlink")
def test_the_local_addresses_include_loopback():
    found = {(str(each.host), each.interface) for each in local_addresses()}
    assert ("127.0.0.1", "lo") in found


def message(*attributes, flags=0, index=1):
    packed = b"".join(
        (4 + len(value)).to_bytes(2, "little") + kind.to_bytes(2, "little") + value + bytes(-len(value) % 4)
        for kind, value in attributes
    )
    return bytes([2, 24, flags, 0]) + index.to_bytes(4, "little") + packed


HERE, PEER, ALL = (socket.inet_aton(host) for host in ("10.0.0.7", "10.0.0.8", "10.0.0.255"))


@pytest.mark.skipif(not hasattr(socket, "AF_NETLINK"), reason="Linux tells by netlink")
def test_a_point_to_point_link_gives_its_local_address_and_not_the_peers():
    found = _parse_address_message(message((1, PEER), (2, HERE), (4, ALL)), {1: "tun0"})
    assert found == at("10.0.0.7", "tun0", broadcast=ipaddress.ip_address("10.0.0.255"))


@pytest.mark.parametrize(
    "told",
    [
        b"",
        message(),
        message((1, b"xx")),
        message((1, HERE), flags=0x40),
        message((1, HERE), (8, b"\x20\0\0\0")),
        message((1, HERE), index=9),
        message((1, HERE))[:-6],
        bytes(8) + b"\1\0\0\0",
    ],
)
def test_a_netlink_message_without_a_usable_address_is_skipped(told):
    assert _parse_address_message(told, {1: "eth0"}) is None
