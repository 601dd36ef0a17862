import pytest
import trio
from shoal.agent.net import interfaces, links
from shoal.agent.net.links import (
    ORDINARY_LINK,
    THUNDERBOLT_LINK,
    VPN_LINK,
    LinkClassifier,
    vpn_and_thunderbolt_addresses,
)


class Machine:
    """Simulates the special interfaces of this machine, and the local address for each target."""

    def __init__(self):
        self.special = {}
        self.ways = {}
        self.asked = []

    def source(self, host):
        self.asked.append(host)
        return self.ways.get(host)


@pytest.fixture
def machine(monkeypatch):
    made = Machine()
    monkeypatch.setattr(links, "vpn_and_thunderbolt_addresses", lambda: dict(made.special))
    monkeypatch.setattr(links, "source_address_for", made.source)
    return made


@pytest.fixture
def found(machine):
    return LinkClassifier()


def test_without_tunnels_and_cables_no_route_is_looked_up(machine, found):
    assert found.link_to("10.0.0.8") == ORDINARY_LINK
    assert machine.asked == []


async def test_link_to_a_peer_is_classified_as_vpn_or_thunderbolt_by_its_route(machine, found):
    machine.special = {"100.64.0.1": VPN_LINK, "169.254.7.1": THUNDERBOLT_LINK}
    machine.ways = {"100.64.0.9": "100.64.0.1", "169.254.7.2": "169.254.7.1", "10.0.0.8": "10.0.0.7"}
    changes = []
    await found.refresh(lambda: changes.append(found.link_to("100.64.0.9")))
    assert changes == [VPN_LINK]
    hosts = ("100.64.0.9", "169.254.7.2", "10.0.0.8", "no.way")
    assert [found.link_to(host) for host in hosts] == [VPN_LINK, THUNDERBOLT_LINK, ORDINARY_LINK, ORDINARY_LINK]
    machine.asked.clear()
    assert found.link_to("169.254.7.2") == THUNDERBOLT_LINK
    assert machine.asked == []
    # The VPN is down, so its address no longer has a special link. The callback runs.
    machine.special = {}
    await found.refresh(lambda: changes.append(found.link_to("100.64.0.9")))
    assert changes == [VPN_LINK, ORDINARY_LINK]


async def test_refresh_reports_a_peer_whose_route_moved_to_the_vpn(machine, found):
    machine.special = {"100.64.0.1": VPN_LINK}
    machine.ways = {"10.0.0.8": "10.0.0.7"}
    changes = []

    async def look():
        await found.refresh(lambda: changes.append(found.link_to("10.0.0.8")))

    await look()
    await look()
    assert changes == [ORDINARY_LINK]
    machine.ways = {"10.0.0.8": "100.64.0.1"}
    await look()
    assert changes == [ORDINARY_LINK, VPN_LINK]


async def test_route_watcher_checks_the_interfaces_periodically(found, nursery, autojump_clock, monkeypatch):
    looks, looked = trio.open_memory_channel(0)
    monkeypatch.setattr(links, "vpn_and_thunderbolt_addresses", lambda: trio.from_thread.run(looks.send, None) or {})
    nursery.start_soon(found.watch_routes, lambda: None)
    for _ in range(3):
        await looked.receive()


def test_interfaces_are_classified_as_vpn_or_cable_by_hardware_type_and_driver(tmp_path, monkeypatch):
    kinds = {"eth0": 1, "wg0": 65534, "ppp0": 512, "thunderbolt0": 1, "ztabc": 1}
    (tmp_path / "thunderbolt0" / "device").mkdir(parents=True)
    (tmp_path / "thunderbolt0" / "device" / "driver").symlink_to("/sys/bus/thunderbolt/drivers/thunderbolt-net")
    (tmp_path / "ztabc").mkdir()
    (tmp_path / "ztabc" / "tun_flags").write_text("0x1002\n")
    names = (*kinds, "gone0")
    monkeypatch.setattr(links, "interface_hardware_type", kinds.get)
    monkeypatch.setattr(links, "_SYSFS_INTERFACES", tmp_path)
    own = [interfaces.LocalAddress(host=f"10.0.0.{place}", interface=name) for place, name in enumerate(names)]
    monkeypatch.setattr(links, "local_addresses", lambda: own)
    assert vpn_and_thunderbolt_addresses() == {
        "10.0.0.1": VPN_LINK,
        "10.0.0.2": VPN_LINK,
        "10.0.0.3": THUNDERBOLT_LINK,
        "10.0.0.4": VPN_LINK,
    }


def test_local_addresses_include_the_interface_name():
    assert ("127.0.0.1", "lo") in [(str(own.host), own.interface) for own in interfaces.local_addresses()]


def test_source_address_for_loopback_is_the_loopback_address():
    assert interfaces.source_address_for("127.0.0.1") == "127.0.0.1"
    assert interfaces.source_address_for("seed.example") is None


def test_loopback_has_its_own_hardware_type_and_an_unknown_interface_has_none():
    assert interfaces.interface_hardware_type("lo") in (772, None)
    assert interfaces.interface_hardware_type("no such interface") is None
