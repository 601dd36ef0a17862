"""Agents start before something is ready: an address, a route, or space on the disk."""

import signal
import subprocess

import pytest

from tests.deadlines import PATIENCE

pytestmark = pytest.mark.root
PORT = 7931


def inside(host, *command):
    subprocess.run([*host.within, *command], check=True, timeout=PATIENCE)


def test_an_agent_joins_as_soon_as_it_has_its_address(network, on_host, eventually):
    two, one = on_host("two").start().ready(), on_host("one")
    later = "10.79.2.9"
    one.configure(
        {"gossip": {"bind": f"{later}:{PORT}", "allow_plaintext": True, "profile": "local", "seeds": [two.address]}}
    )
    one.start().ready()
    assert later in one.status()["unreachable"]
    inside(network.hosts["one"], "ip", "address", "add", f"{later}/16", "dev", "eth0")
    eventually(lambda: two.states() == one.states() == {"one": "alive", "two": "alive"}, "the agent to join")
    assert one.address == two.rows()["one"]["addr"] == f"{later}:{PORT}"
    assert one.status()["unreachable"] is None


def test_a_missing_address_for_http_keeps_no_other_client_waiting(network, on_host, eventually):
    """A machine without IPv6 has no ::1."""
    one = on_host("one", api={"http": "[::1]:7932"})
    inside(network.hosts["one"], "ip", "address", "delete", "::1/128", "dev", "lo")
    one.start().ready()
    eventually(lambda: "the HTTP address [::1]:7932 cannot be used" in one.output(), "the warning about the address")
    inside(network.hosts["one"], "ip", "address", "add", "::1/128", "dev", "lo")
    one.send(signal.SIGHUP)
    ask = [*one.within, "curl", "-sf", "http://[::1]:7932/v1/version"]
    eventually(lambda: subprocess.run(ask, capture_output=True, check=False).returncode == 0, "an answer by HTTP")


def test_agent_advertises_its_only_address_when_there_is_no_route(network, on_host):
    """On a LAN without a gateway there is no default route, but the address is clear, because there is only one."""
    one = on_host("one")
    one.configure({"gossip": {"bind": f"0.0.0.0:{PORT}", "allow_plaintext": True, "profile": "local"}})
    host = network.hosts["one"]
    inside(host, "ip", "route", "flush", "table", "main")
    one.start().ready()
    assert one.address == host.address


def test_agent_with_two_addresses_and_no_route_waits_until_only_one_address_remains(network, on_host, eventually):
    one = on_host("one")
    one.configure({"gossip": {"bind": f"0.0.0.0:{PORT}", "allow_plaintext": True, "profile": "local"}})
    host = network.hosts["one"]
    inside(host, "ip", "link", "add", "eth1", "type", "veth", "peer", "name", "eth2")
    inside(host, "ip", "link", "set", "eth1", "up")
    inside(host, "ip", "address", "add", "192.168.7.7/24", "dev", "eth1")
    one.start().ready()
    assert "no route shows which address other nodes can reach" in one.status()["unreachable"]
    inside(host, "ip", "link", "delete", "eth1")
    eventually(lambda: one.address == host.address, "the remaining address")


def test_the_address_towards_a_named_seed_is_used_without_a_default_route(network, on_host, eventually):
    """On a LAN without a gateway, with Docker's bridge, the route to the seed decides which address the agent uses."""
    two, one = on_host("two").start().ready(), on_host("one")
    host = network.hosts["one"]
    inside(host, "ip", "link", "add", "docker0", "type", "bridge")
    inside(host, "ip", "address", "add", "172.17.0.1/16", "dev", "docker0")
    # Stands for a name in DNS: the resolver reads this number as an address, but the address rules do not.
    name = "0x0a4f" + "".join(f"{int(part):02x}" for part in two.address.partition(":")[0].split(".")[2:])
    one.configure({"gossip": {"bind": f"0.0.0.0:{PORT}", "allow_plaintext": True, "profile": "local", "seeds": [name]}})
    one.start().ready()
    eventually(lambda: one.address == host.address, "the address on the route to the seed")
    eventually(lambda: two.states() == {"one": "alive", "two": "alive"}, "the agent to join")


def test_an_agent_rebinds_its_link_local_address_when_the_interface_is_recreated(network, on_host, eventually):
    """After a network adapter is replugged, its interface has the same name and address but another index."""
    one = on_host("one")
    host = network.hosts["one"]
    inside(host, "ip", "address", "add", "fe80::7/64", "dev", "eth0", "nodad")
    one.configure({"gossip": {"bind": f"[fe80::7%eth0]:{PORT}", "allow_plaintext": True, "profile": "local"}})
    one.start().ready()
    inside(host, "ip", "link", "delete", "eth0")
    inside(host, "ip", "link", "add", "eth7", "type", "veth", "peer", "name", "eth8")
    inside(host, "ip", "link", "add", "eth0", "type", "veth", "peer", "name", "eth9")
    inside(host, "ip", "link", "set", "eth0", "up")
    inside(host, "ip", "address", "add", "fe80::7/64", "dev", "eth0", "nodad")
    eventually(lambda: "agent.bound_again" in one.output(), "the agent to use the new interface")


@pytest.fixture
def full(directory):
    """Mounts a small, full file system for the state; `full.empty()` frees its space."""
    place = directory / "disk"
    place.mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(place)], check=False)
    if mounted.returncode:
        pytest.skip("no file system can be mounted here")
    ballast = place / "ballast"
    with pytest.raises(OSError, match="No space left"), ballast.open("wb") as file:
        file.write(bytes(1 << 20))
    yield place
    subprocess.run(["umount", str(place)], check=True)


def test_an_agent_joins_with_a_full_disk_and_writes_its_state_when_there_is_space(agents, full, eventually):
    one = agents("one", node={"state_dir": str(full / "state")}).start()
    one.ready()
    eventually(lambda: "No space left on device" in one.output(), "the warning about the disk")
    (full / "ballast").unlink()
    eventually(lambda: "state.written" in one.output(), "the state to be written")
    first = one.status()["generation"]
    assert one.stop() == 0
    one.start().ready()
    assert one.status()["generation"] > first
    assert one.stop() == 0
