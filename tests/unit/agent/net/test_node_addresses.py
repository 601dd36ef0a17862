"""The further addresses that a node gossips, and the networks of its containers."""

import ipaddress
from types import SimpleNamespace

import pytest
from shoal.agent.net.interfaces import LocalAddress
from shoal.agent.net.node_addresses import encode_further_addresses, list_local_networks, list_member_hosts
from shoal.agent.node.sections import encode_msgpack
from shoal.gossip import SectionKind

ALONE = "lo 127.0.0.1/8", "docker0 172.17.0.1/16", "docker0 fe80::2/64", "eth0 10.0.0.1/24", "eth0 fe80::1/64"


def addresses(*lines):
    pairs = [(name, ipaddress.ip_interface(text)) for name, text in map(str.split, lines)]
    return [LocalAddress(host=each.ip, interface=name, network=each.network) for name, each in pairs]


def hosts_from(payload, generation=2):
    sections = {SectionKind.ADDRESSES: SimpleNamespace(payload=payload, generation=generation)}
    return list_member_hosts(SimpleNamespace(address=("10.0.0.1", 7931), generation=2, sections=sections))


def test_machine_whose_other_addresses_never_reach_the_network_publishes_nothing():
    assert encode_further_addresses(addresses(*ALONE), "10.0.0.1", {"docker0"}) == b""


def test_members_learn_the_further_addresses_of_this_run_of_the_agent():
    payload = encode_further_addresses(
        addresses(*ALONE, "wlan0 10.0.0.7/24", "eth0 fd00::5/64"), "10.0.0.1", {"docker0"}
    )
    assert hosts_from(payload) == ["10.0.0.1", "10.0.0.7", "fd00::5"]
    assert hosts_from(payload, generation=1) == ["10.0.0.1"]


def test_among_too_many_addresses_those_beside_the_gossip_address_are_published():
    many = [f"dummy0 fd01::{number}/128" for number in range(500)]
    payload = encode_further_addresses(addresses(*many, *ALONE, "eth0 fd02::1/64"), "10.0.0.1", ())
    assert ("fd02::1" in hosts_from(payload), len(payload) < 1000) == (True, True)


@pytest.mark.parametrize("payload", [b"", b"\xc1", encode_msgpack([7]), encode_msgpack([[b"short", "text", None]])])
def test_invalid_section_leaves_the_gossip_address(payload):
    assert hosts_from(payload) == ["10.0.0.1"]


def test_only_a_container_bridge_without_the_gossip_address_is_admitted_as_a_whole():
    assert list_local_networks(addresses(*ALONE), "10.0.0.1", {"docker0", "eth0"}) == [
        "127.0.0.1/32", "172.17.0.0/16", "fe80::2/128", "10.0.0.1/32", "fe80::1/128",
    ]  # fmt: skip
