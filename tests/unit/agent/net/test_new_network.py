"""The value of `gossip.bind` that the doctor offers to a machine in another network."""

from ipaddress import ip_address, ip_network

import pytest
from shoal.agent.config.own_address import parse_bind_setting
from shoal.agent.net import address_choice, advertise
from shoal.agent.net.interfaces import LocalAddress

LEASE = LocalAddress(host=ip_address("10.0.1.42"), interface="eth0", network=ip_network("10.0.1.0/24"))


@pytest.mark.parametrize(
    ("bind", "source", "offered"),
    [
        ("10.0.0.0/24", "10.0.1.42", "10.0.1.0/24"),
        ("10.0.0.7:9000", "10.0.1.42", "10.0.1.0/24:9000"),
        ("10.0.0.0/24", None, ""),
        *((bind, "10.0.1.42", None) for bind in ("10.0.0.0/8", "eth0", "10.0.1.42", "0.0.0.0", "127.0.0.2")),
    ],
)
def test_new_bind_setting_is_suggested_when_the_current_setting_matches_no_address(monkeypatch, bind, source, offered):
    for module in (advertise, address_choice):
        monkeypatch.setattr(module, "local_addresses", lambda: [LEASE])
    monkeypatch.setattr(advertise, "source_address_for", lambda _: source)
    assert advertise.suggest_bind_setting(parse_bind_setting(bind), [("10.0.0.1", 7931)]) == offered
