"""Address rules that work on all machines: the address of an interface, or the address within a network."""

import signal
import subprocess

import pytest

from tests.deadlines import PATIENCE

pytestmark = pytest.mark.root
PORT = 7931


def inside(host, *command):
    subprocess.run([*host.within, *command], check=True, timeout=PATIENCE)


def add_interface(host, name, address):
    inside(host, "ip", "link", "add", name, "type", "veth", "peer", "name", f"{name}x")
    inside(host, "ip", "link", "set", name, "up")
    inside(host, "ip", "address", "add", address, "dev", name)


def rules(**gossip):
    return {"gossip": {"allow_plaintext": True, "profile": "local", **gossip}}


def test_machines_with_several_interfaces_form_a_cluster_by_binding_to_the_same_cidr(network, on_host, eventually):
    """Docker's bridge is the first interface and has the same address on all machines, so gossip must not use it."""
    agents = [on_host(name) for name in ("one", "two")]
    for agent in agents:
        host = network.hosts[agent.name]
        add_interface(host, "docker0", "172.17.0.1/16")
        add_interface(host, "eth1", "192.168.7.7/24")
    for agent in agents:
        agent.configure(rules(bind="10.79.0.0/16", seeds=[network.hosts["one"].address]))
        agent.start()
    for agent in agents:
        agent.ready()
        assert agent.address == network.hosts[agent.name].address
        assert agent.status()["address_why"] == "the address of eth0 for network 10.79.0.0/16"
    eventually(lambda: len(agents[1].rows()) == 2, "both agents to know each other")


def test_an_agent_bound_to_all_addresses_advertises_that_of_the_configured_interface(network, on_host):
    one = on_host("one")
    host = network.hosts["one"]
    add_interface(host, "eth1", "192.168.7.7/24")
    one.configure(rules(bind=f":{PORT}", advertise="eth1"))
    one.start().ready()
    assert one.address == f"192.168.7.7:{PORT}"
    assert one.status()["address_why"] == "the address for interface eth1"


def test_an_agent_bound_to_an_interface_without_ipv4_uses_its_ipv6_address(network, on_host):
    host = network.host("one", v4=False, v6=True)
    one = on_host("one")
    one.configure(rules(bind="eth0"))
    one.start().ready()
    assert one.address == host.address6


def test_agent_binds_to_its_configured_interface_once_the_interface_appears(network, on_host, eventually):
    one = on_host("one")
    host = network.hosts["one"]
    one.configure(rules(bind="eth1"))
    one.start().ready()
    assert "interfaces with an address: lo, eth0; did you mean eth0?" in one.status()["unreachable"]
    add_interface(host, "eth1", "192.168.7.7/24")
    eventually(lambda: one.address == f"192.168.7.7:{PORT}", "the address of the new interface")


def test_a_misspelt_interface_is_corrected_by_a_reload(network, on_host, eventually):
    one = on_host("one")
    one.configure(rules(bind="eht0"))
    one.start().ready()
    one.configure(rules(bind="eth0"))
    one.send(signal.SIGHUP)
    eventually(lambda: one.address == network.hosts["one"].address, "the corrected address")
    assert "needs_restart=()" in one.output()


def test_after_a_new_dhcp_lease_an_agent_rebinds_and_the_others_learn_its_address(network, on_host, eventually):
    agents = [on_host(name) for name in ("one", "two", "three")]
    for agent in agents:
        agent.configure(rules(bind="eth0", seeds=[network.hosts["one"].address, network.hosts["two"].address]))
        agent.start()
    for agent in agents:
        agent.ready()
    one, two, three = agents
    eventually(lambda: all(len(agent.rows()) == 3 for agent in agents), "both agents to know each other")
    generation = two.status()["generation"]
    network.move(network.hosts["two"])
    moved = network.hosts["two"].address
    eventually(lambda: one.rows()["two"]["addr"] == moved, "the new address")
    eventually(lambda: set(three.states().values()) == {"alive"}, "all agents to be alive")
    assert two.status()["generation"] == generation, "the agent was not restarted"
    assert "agent.bound_again" in two.output()
    assert two.stop() == 0
    eventually(lambda: one.states()["two"] == "left", "the agent to leave")


def test_a_seed_file_that_is_written_later_is_read(network, on_host, eventually):
    one, two = on_host("one"), on_host("two")
    seeds = two.config.parent / "seeds"
    one.configure(rules(bind="eth0"))
    one.start().ready()
    two.configure(rules(bind="eth0", seeds=[f"file:{seeds}"]))
    two.start().ready()
    eventually(lambda: "seed.unresolved" in two.output(), "the warning about the file")
    seeds.write_text(f"{network.hosts['one'].address}\n")
    eventually(lambda: len(two.rows()) == 2, "both agents to know each other")
