"""Clusters over IPv6, and clusters in which some nodes have both IPv4 and IPv6."""

import subprocess

import pytest
from network_lab import PORT

from tests.deadlines import PATIENCE

pytestmark = pytest.mark.root

ANY = f"[::]:{PORT}"


def test_agents_with_only_ipv6_form_a_cluster(network, on_host, settled):
    names = ("one", "two", "three", "four")
    hosts = {name: network.host(name, v4=False, v6=True) for name in names}
    gossip = {"seeds": [hosts["one"].address6]}
    agents = [on_host(name, gossip={**gossip, "bind": host.address6}).start() for name, host in hosts.items()]
    settled(agents, {name: host.address6 for name, host in hosts.items()})


def test_an_ipv6_only_lan_without_a_default_route_needs_no_address_in_the_configuration(network, on_host, settled):
    """Each agent binds to every address.

    The first takes its only address, the others the one that routes to their seed.
    """
    hosts = {name: network.host(name, v4=False, v6=True) for name in ("one", "two", "three")}
    gossip = {"bind": ANY, "seeds": [hosts["one"].address6]}
    one = on_host("one", gossip={"bind": ANY}).start()
    one.ready()
    agents = [one, *(on_host(name, gossip=gossip).start() for name in ("two", "three"))]
    settled(agents, {name: host.address6 for name, host in hosts.items()})


def test_agents_with_link_local_addresses_form_a_cluster(network, on_host, settled):
    """A link-local address is valid only with its interface: the kernel refuses to bind without the scope."""
    local = {name: f"fe80::7{number}" for number, name in enumerate(("one", "two", "three"))}
    for name, address in local.items():
        host = network.host(name, v4=False, v6=True)
        command = ("ip", "address", "add", f"{address}/64", "dev", "eth0", "nodad")
        subprocess.run([*host.within, *command], check=True, timeout=PATIENCE)
    gossip = {"seeds": [f"[{local['one']}%eth0]:{PORT}"]}
    agents = [
        on_host(name, gossip={**gossip, "bind": f"[{address}%eth0]:{PORT}"}).start() for name, address in local.items()
    ]
    settled(agents, {name: f"[{address}]:{PORT}" for name, address in local.items()})


def test_nodes_with_ipv4_and_ipv6_are_listed_once(network, on_host, settled, watch):
    """The nodes join over different families, and `five` has no IPv6. Each is listed once."""
    names = ("one", "two", "three", "four", "five")
    hosts = {name: network.host(name, v6=name != "five") for name in names}
    one = hosts["one"]
    gossip = {
        "one": {"bind": ANY, "advertise": one.address},
        "two": {"bind": ANY, "seeds": [one.address]},
        "three": {"bind": ANY, "seeds": [one.address6]},
        "four": {"bind": ANY, "seeds": [f"[::ffff:{one.v4}]:{PORT}"]},
        "five": {"bind": hosts["five"].address, "seeds": [one.address]},
    }
    agents = [on_host(name, gossip=gossip[name]).start() for name in names]
    watching = [watch(agent) for agent in agents]
    addresses = {name: host.address for name, host in hosts.items()} | {"three": hosts["three"].address6}
    settled(agents, addresses)
    told = {event["event"] for seen in watching for event in seen.events}
    assert told.isdisjoint({"failed", "left", "replaced"})
