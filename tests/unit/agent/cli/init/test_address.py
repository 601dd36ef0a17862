import ipaddress

import pytest
from shoal.agent.cli.init import address
from shoal.agent.config.config import Config
from shoal.agent.net import address_choice, advertise
from shoal.agent.net.interfaces import LocalAddress

TEMPORARY, STABLE, SEED = "fd00:7::abcd", "fd00:7::1", ("fd00:7::2", 7931)


@pytest.fixture
def ipv6_only(monkeypatch):
    def ipv6_only(source):
        network = ipaddress.ip_network("fd00:7::/64")
        own = [
            LocalAddress(
                host=ipaddress.ip_address(host), interface="eth0", is_secondary=host != STABLE, network=network
            )
            for host in (TEMPORARY, STABLE)
        ]
        for module in (address, advertise, address_choice):
            monkeypatch.setattr(module, "local_addresses", lambda: own)
        for module in (address, advertise):
            monkeypatch.setattr(module, "source_address_for", lambda target: source if ":" in target else None)

    return ipv6_only


@pytest.mark.parametrize("source", [TEMPORARY, None])
def test_init_chooses_the_network_prefix_instead_of_a_temporary_ipv6_address(ipv6_only, source):
    ipv6_only(source)
    assert address.choose_bind_setting([]) == address.choose_bind_setting([SEED]) == "fd00:7::/64"


def test_route_from_a_temporary_ipv6_address_does_not_change_the_bind_setting(ipv6_only):
    ipv6_only(TEMPORARY)
    gossip = Config.of({"gossip": {"bind": "fd00:7::/64", "allow_plaintext": True}}).gossip
    assert address.suggest_bind_for_seeds(gossip, [SEED]) is None
