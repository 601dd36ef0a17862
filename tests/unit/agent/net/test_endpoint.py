"""The agent waits for the address of its gossip socket, and follows the address when it changes."""

import errno

import attrs
import pytest
import trio
from shoal.agent.config.own_address import parse_bind_setting
from shoal.agent.config.settings import GossipConfig
from shoal.agent.errors import AddressInUse, NoRoute
from shoal.agent.net import endpoint
from shoal.agent.net.address_choice import ChosenHost
from shoal.agent.net.endpoint import CHECK_SECONDS, RETRY_SECONDS, AddressWatcher, GossipEndpoint, open_endpoint
from shoal.agent.net.udp import bind_udp_and_tcp


class Driver:
    """Stands for the driver, and records its calls."""

    def __init__(self, host="10.0.0.7"):
        self.bound_address = (host, 7931)
        self.moves = []

    def replace_sockets(self, udp, _tcp):
        self.bound_address = (udp, 7931)

    def announce_new_address(self, address):
        self.moves.append(address)


def found(host="10.0.0.7"):
    return GossipEndpoint(None, None, ChosenHost(host), (host, 7931), "")


async def test_address_watcher_passes_a_changed_address_to_gossip(nursery, autojump_clock, monkeypatch):
    hosts, driver = ["10.0.0.7"], Driver("0.0.0.0")

    def advertised(_configured, _bound, _seeds, _known):
        if not hosts:
            raise NoRoute("0.0.0.0")
        return (hosts[0], 7931), ""

    monkeypatch.setattr(endpoint, "choose_advertised_address", advertised)
    nursery.start_soon(AddressWatcher(GossipConfig(bind=("0.0.0.0", 7931)), driver, found()).run)
    await trio.sleep(2.5 * CHECK_SECONDS)
    hosts.clear()
    await trio.sleep(2 * CHECK_SECONDS)
    assert driver.moves == []
    hosts.append("10.0.0.99")
    await trio.sleep(3 * CHECK_SECONDS)
    assert driver.moves == [("10.0.0.99", 7931)]


async def test_gossip_rebinds_when_the_configured_interface_gets_a_new_address(nursery, autojump_clock, monkeypatch):
    now, driver = [ChosenHost("10.0.0.7", "one")], Driver()
    monkeypatch.setattr(endpoint, "choose_local_host", lambda _rule: now[0])
    monkeypatch.setattr(endpoint, "bind_udp_and_tcp", lambda host, _port: (host, None))
    watch = AddressWatcher(GossipConfig(bind=parse_bind_setting("eth0")), driver, found())
    nursery.start_soon(watch.run)
    await trio.sleep(1.5 * CHECK_SECONDS)
    assert (driver.moves, watch.address_choice_reason) == ([], "one")
    now[0] = ChosenHost("10.0.0.8", "two")
    await trio.sleep(2 * CHECK_SECONDS)
    assert (driver.moves, watch.address_choice_reason) == ([("10.0.0.8", 7931)], "two")


async def test_a_fixed_address_is_not_watched(autojump_clock):
    await AddressWatcher(GossipConfig(bind=("10.0.0.7", 7931)), Driver(), found()).run()
    assert trio.current_time() == 0


async def test_gossip_rebinds_a_link_local_address_when_its_interface_is_recreated(
    nursery, autojump_clock, monkeypatch
):
    numbers, driver = [3], Driver("fe80::7")
    driver.ipv6_scope_id = 3

    def zone_of(_host):
        if not numbers:
            raise OSError(errno.ENODEV, "there is no interface eth0")
        return numbers[0]

    def bind_again(host, _port):
        driver.ipv6_scope_id = numbers[0]
        return host, None

    monkeypatch.setattr(endpoint, "ipv6_scope_id_of", zone_of)
    monkeypatch.setattr(endpoint, "bind_udp_and_tcp", bind_again)
    here = GossipEndpoint(None, None, ChosenHost("fe80::7%eth0"), ("fe80::7", 7931), "")
    nursery.start_soon(AddressWatcher(GossipConfig(bind=("fe80::7%eth0", 7931)), driver, here).run)
    await trio.sleep(1.5 * CHECK_SECONDS)
    numbers.clear()
    await trio.sleep(CHECK_SECONDS)
    assert driver.bound_address == ("fe80::7", 7931), "the address does not exist yet"
    numbers.append(8)
    await trio.sleep(CHECK_SECONDS)
    assert (driver.bound_address, driver.ipv6_scope_id) == (("fe80::7%eth0", 7931), 8)


async def test_node_without_a_default_route_looks_for_a_route_to_seeds_and_known_peers(autojump_clock, monkeypatch):
    tried = []

    def opened(_gossip, known):
        tried.append(known)
        if len(tried) == 1:
            raise NoRoute("0.0.0.0")
        return found()

    async def resolve(seeds):
        assert seeds == (("seed.example", 7931),)
        return [("10.0.0.8", 7931)], {}

    monkeypatch.setattr(endpoint, "open_endpoint", opened)
    monkeypatch.setattr(endpoint, "resolve_seeds", resolve)
    before = ("10.0.0.9", 7931)
    config = GossipConfig(bind=("0.0.0.0", 7931), seeds=(("seed.example", 7931),))
    await AddressWatcher(config, Driver(), NoRoute("0.0.0.0"), [before]).wait_until_bound()
    assert tried == [(before,), (("10.0.0.8", 7931), before)]


async def test_gossip_bind_is_retried_until_an_address_becomes_available(autojump_clock, monkeypatch):
    driver = Driver("0.0.0.0")

    def opened(_gossip, _known):
        if trio.current_time() < 60:
            raise NoRoute("::") if trio.current_time() < 30 else AddressInUse("10.0.0.7:7931")
        return GossipEndpoint("10.0.0.7", None, ChosenHost("10.0.0.7", "by DHCP"), ("10.0.0.7", 7931), "")

    monkeypatch.setattr(endpoint, "open_endpoint", opened)
    watch = AddressWatcher(GossipConfig(), driver, NoRoute("::"))
    assert "no route shows" in watch.no_address_reason
    await watch.wait_until_bound()
    assert 60 <= trio.current_time() <= 60 + RETRY_SECONDS
    assert (watch.no_address_reason, watch.address_choice_reason) == ("", "by DHCP")
    assert (driver.bound_address, driver.moves) == (("10.0.0.7", 7931), [("10.0.0.7", 7931)])


def test_reload_changes_the_bind_address_only_while_the_agent_is_unbound():
    wrong, right = (GossipConfig(bind=parse_bind_setting(name)) for name in ("eht0", "eth0"))
    assert AddressWatcher(wrong, Driver(), NoRoute("::")).apply_settings_if_unbound(right) == right
    assert AddressWatcher(wrong, Driver(), found()).apply_settings_if_unbound(right) == wrong
    with_key = attrs.evolve(right, key_file="/etc/shoal/gossip.key")
    assert AddressWatcher(wrong, Driver(), NoRoute("::")).apply_settings_if_unbound(with_key) == wrong, (
        "the configured key is not in use"
    )


async def test_the_sockets_are_closed_if_there_is_no_address_to_advertise(monkeypatch):
    bound = []

    def pair(host, port):
        bound.append(bind_udp_and_tcp(host, port))
        return bound[0]

    def nothing(_configured, _bound, _seeds, _known):
        raise NoRoute("127.0.0.1")

    monkeypatch.setattr(endpoint, "bind_udp_and_tcp", pair)
    monkeypatch.setattr(endpoint, "choose_advertised_address", nothing)
    with pytest.raises(NoRoute):
        open_endpoint(GossipConfig(bind=("127.0.0.1", 0)))
    ((udp, tcp),) = bound
    assert (udp.sock.fileno(), tcp.fileno()) == (-1, -1)
