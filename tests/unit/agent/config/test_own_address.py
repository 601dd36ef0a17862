"""Rules that select an address of this machine, as people write them."""

import ipaddress

import pytest
from shoal.agent.config.addresses import InvalidAddress
from shoal.agent.config.own_address import OwnAddress, is_non_loopback, parse_advertise_setting, parse_bind_setting

NET, NET6 = ipaddress.ip_network("10.0.0.0/8"), ipaddress.ip_network("fd00::/8")


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("10.0.0.7", ("10.0.0.7", 7931)),
        ("10.0.0.7:9", ("10.0.0.7", 9)),
        ("[::1]:9", ("::1", 9)),
        ("fe80::1%eth0", ("fe80::1%eth0", 7931)),
        (":9", ("0.0.0.0", 9)),
        ("localhost", ("127.0.0.1", 7931)),
        ("localhost:9", ("127.0.0.1", 9)),
        ("eth0", OwnAddress("eth0", port=7931)),
        ("eth0:0", OwnAddress("eth0", port=0)),
        ("[eth0]:9", OwnAddress("eth0", port=9)),
        ("br-1a2b.100", OwnAddress("br-1a2b.100", port=7931)),
        ("10.0.0.0/8", OwnAddress(network=NET, port=7931)),
        ("10.0.0.0/8:9", OwnAddress(network=NET, port=9)),
        ("fd00::/8", OwnAddress(network=NET6, port=7931)),
        ("[fd00::/8]:9", OwnAddress(network=NET6, port=9)),
        (("10.0.0.7", 9), ("10.0.0.7", 9)),
    ],
)
def test_valid_bind_settings_are_parsed_into_host_and_port(text, place):
    assert parse_bind_setting(text) == place


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("::1:7931", r"brackets .*: \[::1\]:7931"),
        ("2001:db8::1:7932", r"\[2001:db8::1\]:7932"),
        ("::1:70000", r"\[::1\]:70000"),
        ("10.0.0.7/8", "did you mean 10.0.0.0/8, or the address 10.0.0.7"),
        ("10.0.0.0/33", "such as 10.0.0.0/8"),
        ("eth0:70000", "a port between 0 and 65535"),
        ("10.0.0.300", "an interface such as eth0"),
        ("a-name-that-is-long.example", "an interface such as eth0"),
        ("", "expected an address"),
        ("eth 0", "an interface such as eth0"),
        ("[10.0.0.0/8", "expected"),
        (7931, "expected an address"),
        ("\x1b[2J", "expected"),
    ],
)
def test_invalid_bind_setting_is_rejected_with_a_suggested_correction(text, says):
    with pytest.raises(InvalidAddress, match=says):
        parse_bind_setting(text)


def test_ipv6_address_whose_last_group_looks_like_a_port_is_accepted():
    assert parse_bind_setting("2001:db8::1:8080")[0] == "2001:db8::1:8080"
    assert parse_bind_setting("[::1:7931]") == ("::1:7931", 7931)


def test_advertise_setting_accepts_interfaces_and_networks_but_not_the_wildcard():
    assert parse_advertise_setting("") is None
    assert parse_advertise_setting("eth0") == OwnAddress("eth0")
    assert parse_advertise_setting("10.0.0.0/8:9") == OwnAddress(network=NET, port=9)
    with pytest.raises(InvalidAddress, match="it is the wildcard for all addresses"):
        parse_advertise_setting("0.0.0.0")
    with pytest.raises(InvalidAddress, match="between 1 and 65535"):
        parse_advertise_setting("eth0:0")


@pytest.mark.parametrize("text", ["eth0:7931", "10.0.0.0/8:9", "[fd00::/8]:9"])
def test_interface_or_network_bind_setting_round_trips_through_str(text):
    assert str(parse_bind_setting(text)) == text


@pytest.mark.parametrize(
    ("text", "outward"),
    [("lo", False), ("127.0.0.0/8", False), ("eth0", True), ("10.0.0.0/8", True), ("::1", False), (":1", True)],
)
def test_bind_setting_is_classified_as_loopback_or_not_without_binding(text, outward):
    assert is_non_loopback(parse_bind_setting(text)) is outward
