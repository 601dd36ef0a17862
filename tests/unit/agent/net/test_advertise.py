import ipaddress

import pytest
from shoal.agent.config.own_address import OwnAddress
from shoal.agent.errors import BadConfiguration, NoRoute
from shoal.agent.net import advertise
from shoal.agent.net.advertise import can_own_address_change, choose_advertised_address, routable_local_addresses
from shoal.agent.net.interfaces import LocalAddress


@pytest.fixture
def routes(monkeypatch):
    """A map that replaces the routing table: the local address for each target."""
    known = {}
    monkeypatch.setattr(advertise, "source_address_for", known.get)
    monkeypatch.setattr(advertise, "routable_local_addresses", lambda *, v6: known.get("own6" if v6 else "own", []))
    return known


def test_a_configured_address_is_advertised_instead_of_the_bound_one(routes):
    assert choose_advertised_address(("203.0.113.5", 17931), ("0.0.0.0", 7931), [])[0] == ("203.0.113.5", 17931)


def test_advertising_the_broadcast_address_of_a_local_interface_is_refused(routes, monkeypatch):
    host, broadcast = (ipaddress.ip_address(f"10.0.0.{last}") for last in (7, 255))
    here = LocalAddress(host=host, interface="eth0", broadcast=broadcast)
    monkeypatch.setattr(advertise, "local_addresses", lambda: [here])
    with pytest.raises(BadConfiguration, match=r"10\.0\.0\.255 is the broadcast address of eth0"):
        choose_advertised_address(("10.0.0.255", 7931), ("10.0.0.7", 7931), [])
    assert choose_advertised_address(("10.0.0.254", 7931), ("10.0.0.7", 7931), [])[0] == ("10.0.0.254", 7931)


@pytest.mark.parametrize("host", ["10.0.0.7", "127.0.0.1", "2001:db8::7"])
def test_a_specific_bound_address_is_advertised(routes, host):
    assert choose_advertised_address(None, (host, 7931), [("10.0.0.8", 7931)])[0] == (host, 7931)


@pytest.mark.parametrize("everything", ["0.0.0.0", "::"])
def test_a_wildcard_bind_advertises_the_address_on_the_route_to_the_seeds(routes, everything):
    routes |= {"10.0.0.8": "10.0.0.7", "192.0.2.1": "198.51.100.2"}
    assert choose_advertised_address(None, (everything, 7931), [("seed.example", 1), ("10.0.0.8", 2)])[0] == (
        "10.0.0.7",
        7931,
    )
    assert choose_advertised_address(None, (everything, 7931), [("seed.example", 1)])[0] == ("198.51.100.2", 7931)


def test_link_local_ipv4_address_is_advertised_only_as_a_last_resort_or_for_a_link_local_seed(routes):
    routes |= {"192.0.2.1": "169.254.7.7", "169.254.1.1": "169.254.7.7"}
    assert choose_advertised_address(None, ("0.0.0.0", 7931), [])[0] == ("169.254.7.7", 7931)
    routes["own"] = ["10.0.0.7"]
    assert choose_advertised_address(None, ("0.0.0.0", 7931), [])[0] == ("10.0.0.7", 7931)
    assert choose_advertised_address(None, ("0.0.0.0", 7931), [("169.254.1.1", 7931)])[0] == ("169.254.7.7", 7931)


def test_several_addresses_without_a_route_raise_an_error_that_asks_for_gossip_advertise(routes):
    routes["own"] = ["10.0.0.7", "192.168.1.7"]
    with pytest.raises(BadConfiguration, match=r"bound to 0\.0\.0\.0") as caught:
        choose_advertised_address(None, ("0.0.0.0", 7931), [("10.0.0.8", 7931)])
    assert "gossip.advertise" in caught.value.hint
    assert caught.value.is_temporary, "the error is temporary, because a route may appear later"


def test_without_a_route_the_machines_only_address_is_advertised(routes):
    routes |= {"own": ["10.0.0.7"], "own6": ["2001:db8::7"]}
    assert choose_advertised_address(None, ("0.0.0.0", 7931), [])[0] == ("10.0.0.7", 7931)
    assert choose_advertised_address(None, ("::", 7931), [])[0] == ("2001:db8::7", 7931)


def test_node_without_a_default_route_advertises_the_address_that_reaches_a_known_peer(routes):
    routes |= {"own": ["172.17.0.1", "10.0.0.7"], "10.0.0.8": "10.0.0.7", "127.0.0.1": "127.0.0.1"}
    known = [("127.0.0.1", 7932), ("10.0.0.8", 7931)]
    assert choose_advertised_address(None, ("0.0.0.0", 7931), [], known)[0] == ("10.0.0.7", 7931)
    with pytest.raises(NoRoute):
        choose_advertised_address(None, ("0.0.0.0", 7931), [], known[:1])


def test_node_bound_to_an_ipv4_socket_does_not_advertise_an_ipv6_address(routes):
    routes |= {"2001:db8::1": "2001:db8::7", "own": ["10.0.0.7"]}
    assert choose_advertised_address(None, ("0.0.0.0", 7931), [])[0] == ("10.0.0.7", 7931)
    assert choose_advertised_address(None, ("::", 7931), [])[0] == ("2001:db8::7", 7931)


def test_a_link_local_address_is_advertised_only_if_the_seed_is_link_local(routes):
    """The kernel uses the link-local address as the source while it still checks the new global one."""
    routes |= {"fd00::8": "fe80::7", "fe80::8%eth0": "fe80::7"}
    with pytest.raises(NoRoute):
        choose_advertised_address(None, ("::", 7931), [("fd00::8", 7931)])
    assert choose_advertised_address(None, ("::", 7931), [("fe80::8%eth0", 7931)])[0] == ("fe80::7", 7931)


def test_own_addresses_exclude_loopback_link_local_and_multicast():
    for found in map(ipaddress.ip_address, routable_local_addresses(v6=True)):
        kinds = (found.is_loopback, found.is_link_local, found.is_multicast)
        assert not any(kinds)
    assert all(":" not in host for host in routable_local_addresses(v6=False))


def test_with_a_seed_on_loopback_the_loopback_address_is_advertised():
    assert choose_advertised_address(None, ("0.0.0.0", 7931), [("127.0.0.1", 7932)])[0] == ("127.0.0.1", 7931)


@pytest.mark.parametrize(
    ("configured", "bound", "found"),
    [
        (None, ("0.0.0.0", 1), True),
        (None, ("::", 1), True),
        (None, ("10.0.0.7", 1), False),
        (("203.0.113.5", 1), ("0.0.0.0", 1), False),
        (OwnAddress("eth0"), ("0.0.0.0", 1), True),
        (("203.0.113.5", 1), OwnAddress("eth0", port=1), True),
    ],
)
def test_advertised_address_can_change_only_if_it_was_chosen_automatically(configured, bound, found):
    assert can_own_address_change(configured, bound) is found


def test_the_advertised_address_comes_with_the_reason_for_its_choice(routes, monkeypatch):
    routes |= {"10.0.0.8": "10.0.0.7", "own": ["10.0.0.9"]}
    assert (
        choose_advertised_address(None, ("0.0.0.0", 1), [("10.0.0.8", 2)])[1] == "the address on the route to 10.0.0.8"
    )
    assert choose_advertised_address(None, ("0.0.0.0", 1), [])[1] == "the only address of this machine"
    assert choose_advertised_address(None, ("10.0.0.7", 1), [])[1] == ""


def test_advertise_setting_without_a_port_uses_the_bound_port():
    loopback = OwnAddress(network=ipaddress.ip_network("127.0.0.0/8"))
    assert choose_advertised_address(loopback, ("0.0.0.0", 7931), []) == (
        ("127.0.0.1", 7931),
        "the address of lo for network 127.0.0.0/8",
    )
    assert choose_advertised_address(OwnAddress("lo", port=9), ("0.0.0.0", 7931), [])[0][1] == 9
