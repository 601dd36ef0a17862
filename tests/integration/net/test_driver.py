"""The driver with a scripted gossip core: the order and time of its inputs, and the execution of its effects."""

import contextlib
import socket
import struct
from types import SimpleNamespace

import pytest
import trio
from shoal.agent.net import driver as driver_module
from shoal.agent.net.driver import (
    LAG_SECONDS,
    MAX_ADDED_SEEDS,
    RECORD_WAIT_SECONDS,
    STALE_DATAGRAM_SECONDS,
    GossipDriver,
)
from shoal.agent.net.udp import MAX_DATAGRAMS_PER_TURN, bind_udp_and_tcp
from shoal.gossip import (
    Ask,
    Changed,
    ChangeKind,
    Conflict,
    ConnectionRefused,
    Identity,
    Isolation,
    Left,
    Note,
    Persist,
    ResolveSeeds,
    SectionTooLarge,
    Send,
    TimedOut,
    Token,
    Vitals,
    Wake,
)
from shoal.gossip.values.effects import Purpose
from shoal.gossip.values.member import SectionKind, State
from structlog.testing import capture_logs

from tests.deadlines import PATIENCE

NOWHERE = ("2001:db8::1", 7931)  # an IPv4 socket refuses it


def token(number, purpose=Purpose.PROBE):
    return Token(purpose, number=number)


class ScriptedNode:
    """Stands for the gossip core. Records every input without its `now`, and returns the effects in `script[name]`.

    `script[name]` is a list that every call returns, or a function that gets the input's arguments.
    """

    def __init__(self):
        self.log = []
        self.times = []
        self.script = {}
        self.over = set()
        self.members = {}
        self.identity = SimpleNamespace(node_id=b"here")

    def is_obsolete(self, token):
        return token.number in self.over

    def member(self, node_id):
        return self.members.get(node_id)

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)

        def take(*arguments):
            assert arguments[-1] == pytest.approx(trio.current_time(), abs=5), "each input gets the time of its turn"
            self.log.append((name, *arguments[:-1]))
            self.times.append(arguments[-1])
            answer = self.script.get(name, [])
            return answer(*arguments[:-1]) if callable(answer) else answer

        return take

    def inputs(self, *names):
        return [entry for entry in self.log if entry[0] in names]

    def woken(self):
        """Returns (time, number) of each timer that fired."""
        return [(when, entry[1].number) for when, entry in zip(self.times, self.log, strict=True) if entry[0] == "wake"]


class Watching:
    """The observer: records its notifications, and the datagrams that the peer had received before each of them."""

    def __init__(self, peer):
        self.told = []
        self._peer = peer

    def _tell(self, *what):
        self.told += [*self._peer.heard(), what]

    def on_member_change(self, change, _member):
        self._tell("changed", change)

    def on_isolation_change(self, *, isolated):
        self._tell("isolation", isolated)

    def on_id_conflict(self, conflict):
        self._tell("conflict", conflict)

    def on_new_identity(self, identity):
        self._tell("identity", identity)


class Peer:
    """The UDP socket of another agent."""

    def __init__(self):
        self.sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.sock.bind(("127.0.0.1", 0))
        self.sock.setblocking(False)
        self.address = self.sock.getsockname()

    def heard(self):
        taken = []
        with contextlib.suppress(BlockingIOError):
            while True:
                taken.append(self.sock.recv(2048))
        return taken


@pytest.fixture
def peer():
    made = Peer()
    yield made
    made.sock.close()


@pytest.fixture
def node():
    return ScriptedNode()


@pytest.fixture
def observer(peer):
    return Watching(peer)


@pytest.fixture
def make(node, observer):
    """Makes a driver on new sockets; `make.address` is its address."""
    with contextlib.ExitStack() as closing:

        def make(seeds=()):
            udp, tcp = bind_udp_and_tcp("127.0.0.1", 0)
            closing.callback(udp.sock.close)
            closing.callback(tcp.close)
            make.address = udp.address
            return GossipDriver(node, udp, tcp, seeds=seeds, observer=observer)

        yield make


@pytest.fixture
def start(make, nursery, node):
    """Starts a driver; `effects` are those that the core returns at its start."""

    async def start(*effects, seeds=()):
        node.script["start"] = list(effects)
        made = make(seeds)
        await nursery.start(made.run)
        return made

    return start


# Timers


async def test_timers_fire_in_order_and_at_their_time(start, node, autojump_clock):
    await start(*(Wake(token(number), after) for number, after in [(1, 3.0), (2, 1.0), (3, 1.0), (4, 2.5), (5, 0.0)]))
    await trio.sleep(10)
    assert node.woken() == [(0.0, 5), (1.0, 2), (1.0, 3), (2.5, 4), (3.0, 1)]


async def test_an_earlier_timer_set_while_sleeping_wakes_earlier(start, node, autojump_clock):
    driver = await start(Wake(token(1), 100.0))
    await trio.sleep(1)
    node.script["publish"] = [Wake(token(2), 5.0)]
    driver.publish_section(1, b"record")
    node.script["publish"] = [Wake(token(3), 2.0)]
    driver.publish_section(1, b"record")
    await trio.sleep(20)
    assert node.woken() == [(3.0, 3), (6.0, 2)]
    await trio.sleep(100)
    assert node.woken()[2:] == [(100.0, 1)]


async def test_a_first_timer_that_is_set_long_after_the_start_fires_on_time(start, node, autojump_clock):
    driver = await start()
    await trio.sleep(1000)
    node.script["set_vitals"] = [Wake(token(1), 0.5)]
    driver.set_vitals(Vitals())
    await trio.sleep(1)
    assert node.woken() == [(1000.5, 1)]


async def test_a_timer_that_is_set_by_another_timer_fires_on_time(start, node, autojump_clock):
    node.script["wake"] = lambda woken: [Wake(token(woken.number + 1), 1.0)] if woken.number < 4 else []
    await start(Wake(token(1), 1.0))
    await trio.sleep(10)
    assert node.woken() == [(1.0, 1), (2.0, 2), (3.0, 3), (4.0, 4)]


async def test_every_timer_fires_once_with_the_token_that_it_was_set_with(start, node, autojump_clock):
    tokens = [Token(Purpose.SUSPICION, b"key", number) for number in (0, 0, 7)]
    await start(*(Wake(each, 1.0) for each in tokens))
    await trio.sleep(5)
    assert node.inputs("wake") == [("wake", each) for each in tokens]


async def test_obsolete_timers_do_not_wake_the_driver(start, make, node, peer, autojump_clock):
    node.script["receive"] = lambda data, _source: node.over.update(data) or []
    await start(Wake(token(1), 1.0), Wake(token(2), 2.0), Wake(token(3), 3.0))
    await trio.sleep(0.5)
    peer.sock.sendto(bytes([1, 2]), make.address)
    await trio.sleep(2.0)
    assert node.woken() == []
    await trio.sleep(2.0)
    assert [number for _, number in node.woken()] == [3]


async def test_new_timer_deadline_is_coalesced_with_a_nearby_existing_timer(start, autojump_clock):
    driver = await start(Wake(token(1), 0.1), Wake(token(2), 0.8), Wake(token(3), 1.2))
    now = trio.current_time()
    assert driver.timers.choose_coalesced_deadline(1.0) == pytest.approx(now + 0.8)
    assert driver.timers.choose_coalesced_deadline(10.0) == pytest.approx(now + 10.0)


async def test_timers_that_always_fire_do_not_block_datagrams(start, make, node, peer):
    """Runs in real time: a core that always sets a timer of 0 s still receives datagrams."""
    node.script["wake"] = lambda woken: [Wake(woken, 0.0)]
    heard = trio.Event()
    node.script["receive"] = lambda _data, _source: heard.set() or []
    await start(Wake(token(1), 0.0))
    peer.sock.sendto(b"hello", make.address)
    with trio.fail_after(PATIENCE):
        await heard.wait()


# Pauses of this process


async def test_a_stall_is_reported_to_the_node_once_and_before_the_late_timers(start, node, mock_clock):
    await start(*(Wake(token(number), float(number)) for number in (1, 2, 3)))
    await trio.testing.wait_all_tasks_blocked()
    mock_clock.jump(7.5)
    await trio.testing.wait_all_tasks_blocked()
    assert node.log[1:] == [("lagged", 6.5), ("wake", token(1)), ("wake", token(2)), ("wake", token(3))]


async def test_a_stall_is_reported_to_the_node_before_the_waiting_datagrams(start, make, node, peer, mock_clock):
    await start(Wake(token(1), 1.0))
    await trio.testing.wait_all_tasks_blocked()
    peer.sock.sendto(b"news", make.address)
    mock_clock.jump(1.0 + STALE_DATAGRAM_SECONDS)
    await trio.testing.wait_all_tasks_blocked()
    assert node.log[1] == ("lagged", STALE_DATAGRAM_SECONDS)
    assert sorted(entry[0] for entry in node.log[2:]) == ["receive", "wake"]


async def test_packets_that_waited_during_a_long_pause_are_dropped(start, make, node, peer, mock_clock):
    driver = await start(Wake(token(1), 1.0))
    await trio.testing.wait_all_tasks_blocked()
    for _ in range(2 * MAX_DATAGRAMS_PER_TURN + 1):
        peer.sock.sendto(b"old news", make.address)
    mock_clock.jump(60.0)
    await trio.testing.wait_all_tasks_blocked()
    assert node.log[1:] == [("lagged", 59.0), ("wake", token(1))]
    assert driver.counters["datagrams dropped after an absence"] == 2 * MAX_DATAGRAMS_PER_TURN + 1
    peer.sock.sendto(b"news", make.address)
    await trio.testing.wait_all_tasks_blocked()
    assert node.inputs("receive") == [("receive", b"news", peer.address)]


async def test_each_of_two_stalls_is_reported_to_the_node(start, node, mock_clock):
    node.script["wake"] = lambda woken: [Wake(woken, 1.0)]
    await start(Wake(token(1), 1.0))
    for _ in range(2):
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(1.0)
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(4.0)
    await trio.testing.wait_all_tasks_blocked()
    assert [entry[0] for entry in node.log[1:]] == ["wake", "lagged", "wake"] * 2
    assert node.inputs("lagged") == [("lagged", 3.0)] * 2


async def test_a_slightly_late_timer_is_not_reported_as_a_stall(start, node, mock_clock):
    await start(Wake(token(1), 1.0))
    await trio.testing.wait_all_tasks_blocked()
    mock_clock.jump(1.0 + 0.9 * LAG_SECONDS)
    await trio.testing.wait_all_tasks_blocked()
    assert node.log[1:] == [("wake", token(1))]


async def test_a_long_idle_time_is_not_reported_as_a_stall(start, make, node, peer, autojump_clock):
    await start(Wake(token(1), 3600.0))
    await trio.sleep(1000)
    peer.sock.sendto(b"hello", make.address)
    await trio.sleep(5000)
    assert [entry[0] for entry in node.log[1:]] == ["receive", "wake"]


async def test_a_suspend_is_reported_to_the_node_once_with_its_duration(start, node, autojump_clock, monkeypatch):
    """CLOCK_MONOTONIC, which the timers use, stops during a suspend, so no timer is late."""
    ahead = [100.0]
    monkeypatch.setattr(driver_module, "suspended_seconds_since_boot", lambda: ahead[0])
    node.script["wake"] = lambda woken: [Wake(woken, 1.0)]
    await start(Wake(token(1), 1.0))
    await trio.sleep(1.5)
    ahead[0] += 3600
    await trio.sleep(2)
    assert [entry for entry in node.log if entry[0] != "wake"][1:] == [("resumed", 3600.0)]
    assert [entry[0] for entry in node.log[1:]] == ["wake", "resumed", "wake", "wake"]


async def test_a_suspend_that_also_made_timers_late_is_not_reported_as_a_stall_too(
    start, node, mock_clock, monkeypatch
):
    ahead = [0.0]
    monkeypatch.setattr(driver_module, "suspended_seconds_since_boot", lambda: ahead[0])
    driver = await start(Wake(token(1), 1.0), Wake(token(2), 2.0))
    await trio.testing.wait_all_tasks_blocked()
    ahead[0] = 50.0
    mock_clock.jump(10.0)
    driver._detect_suspend_or_stall(trio.current_time())  # as when a datagram is read before the timers
    await trio.testing.wait_all_tasks_blocked()
    assert node.log[1:] == [("resumed", 50.0), ("wake", token(1)), ("wake", token(2))]


def test_without_clock_boottime_no_suspend_is_detected(monkeypatch):
    monkeypatch.delattr("time.CLOCK_BOOTTIME", raising=False)
    assert driver_module.suspended_seconds_since_boot() == 0.0


# Datagrams


async def test_datagrams_reach_the_node_with_their_source_and_replies_go_to_that_source(
    start, make, node, peer, eventually
):
    node.script["receive"] = lambda data, source: [Send(b"re:" + data, source)]
    await start()
    peer.sock.sendto(b"one", make.address)
    peer.sock.sendto(b"two", make.address)
    await eventually(lambda: len(node.log) == 3)
    assert node.log[1:] == [("receive", b"one", peer.address), ("receive", b"two", peer.address)]
    assert peer.heard() == [b"re:one", b"re:two"]


async def test_timers_still_fire_during_a_flood_of_datagrams(start, make, node):
    """Runs in real time: each packet causes another one, so the socket is never empty. Timers must still fire."""
    node.script["receive"] = lambda data, _source: [Send(data, make.address)]
    await start(Wake(token(1), 0.05))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as flood:
        for _ in range(2 * MAX_DATAGRAMS_PER_TURN):
            flood.sendto(b"again", make.address)
    with trio.fail_after(PATIENCE):
        while not node.woken():
            await trio.lowlevel.checkpoint()
    assert len(node.inputs("receive")) > 0


async def test_initial_packets_are_sent_before_the_driver_reports_ready(start, peer):
    await start(Send(b"first", peer.address))
    assert peer.heard() == [b"first"]


async def test_a_send_error_is_reported_to_the_node_and_its_effects_run_after_the_pending_ones(
    start, node, peer, autojump_clock
):
    node.script["send_failed"] = [Send(b"after all", peer.address)]
    await start(Send(b"lost", NOWHERE), Send(b"good", peer.address), Wake(token(1), 1.0))
    assert node.log[1:] == [("send_failed", NOWHERE)]
    assert peer.heard() == [b"good", b"after all"]
    await trio.sleep(2)
    assert node.woken() == [(1.0, 1)], "effects after a failed send are still executed"


async def test_new_identity_is_persisted_before_later_packets_are_sent(start, node, observer, peer):
    identity = Identity(node_id=bytes(16), generation=8, boot_id=bytes(8))
    await start(Send(b"old", peer.address), Persist(identity), Send(b"new", peer.address))
    assert observer.told == [b"old", ("identity", identity)]
    assert peer.heard() == [b"new"]


async def test_the_nodes_events_reach_the_observer_in_order(start, observer):
    changed = Changed(bytes(16), ChangeKind.JOINED)
    conflict = Conflict(bytes(16), None, None)
    await start(changed, Isolation(isolated=True), Isolation(isolated=False), conflict, changed)
    assert observer.told == [
        ("changed", changed),
        ("isolation", True),
        ("isolation", False),
        ("conflict", conflict),
        ("changed", changed),
    ]


async def test_note_effect_is_logged_as_a_warning_with_its_fields(start):
    with capture_logs() as logs:
        await start(Note("packet.refused", {"source": "10.0.0.7:7931", "reason": "magic"}))
    assert logs == [
        {"event": "packet.refused", "source": "10.0.0.7:7931", "reason": "magic", "log_level": "warning"},
    ]


async def test_node_ids_in_a_note_effect_are_logged_with_their_names(start):
    driver = await start()
    driver.name_of = {"1a": "yak", "2b": "zebra"}.get
    with capture_logs() as logs:
        driver.execute([Note("node.address_conflict", {"node": "1a", "other": "2b"})])
    assert [(line["name"], line["other_name"]) for line in logs] == [("yak", "zebra")]


# Streams


@pytest.fixture
async def answering(nursery):
    """A TCP server that answers each request with `answering.reply(payload)`, or not at all when that returns None."""

    class Answering:
        reply = staticmethod(lambda payload: b"re:" + payload)

        async def treat(self, stream):
            head = await stream.receive_some(4)
            if len(head) < 4:
                return  # the client has already closed the connection
            reply = self.reply(await stream.receive_some(*struct.unpack("<I", head)))
            if reply is None:
                await trio.sleep_forever()
            await stream.send_all(struct.pack("<I", len(reply)) + reply)

    made = Answering()
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    made.address = listener.socket.getsockname()
    nursery.start_soon(trio.serve_listeners, made.treat, [listener])
    return made


async def test_the_reply_to_a_tcp_request_reaches_the_node_with_its_token(start, node, answering, eventually):
    await start(Ask(token(4, Purpose.SYNC), answering.address, b"sync", 5.0))
    await eventually(lambda: len(node.log) == 2)
    assert node.log[1] == ("answered", token(4, Purpose.SYNC), b"re:sync")


async def test_a_tcp_request_to_a_closed_port_is_reported_as_refused(start, node, eventually):
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = free.getsockname()
    await start(Ask(token(4), address, b"sync", 5.0))
    await eventually(lambda: len(node.log) == 2)
    assert node.log[1] == ("answered", token(4), ConnectionRefused(closed=True))


async def test_an_unanswered_tcp_request_times_out_without_delaying_timers_or_other_requests(
    start, node, answering, autojump_clock
):
    """A peer that does not answer delays neither timers nor other requests."""
    answering.reply = lambda payload: None if payload == b"silent" else payload
    await start(
        Ask(token(1), answering.address, b"silent", 3.0),
        Ask(token(2), answering.address, b"quick", 3.0),
        Wake(token(9), 1.0),
    )
    await trio.sleep(2)
    assert node.inputs("answered", "wake") == [("answered", token(2), b"quick"), ("wake", token(9))]
    await trio.sleep(2)
    assert node.inputs("answered")[1:] == [("answered", token(1), TimedOut())]
    assert node.times[-1] == pytest.approx(3.0, abs=0.1)


async def test_the_effects_of_a_tcp_reply_are_executed(start, node, answering, peer, eventually):
    node.script["answered"] = [Send(b"thanks", peer.address)]
    await start(Ask(token(1), answering.address, b"sync", 5.0))
    await eventually(lambda: peer.heard() == [b"thanks"])


async def test_incoming_tcp_request_gets_the_reply_of_the_gossip_node(start, make, node, peer):
    node.script["serve"] = lambda payload, _source: (b"re:" + payload, [Send(b"news", peer.address)])
    await start()
    async with await trio.open_tcp_stream(*make.address) as stream:
        await stream.send_all(struct.pack("<I", 4) + b"sync")
        assert await stream.receive_some() == struct.pack("<I", 7) + b"re:sync"
        assert node.log[1:] == [("serve", b"sync", stream.socket.getsockname())]
    assert peer.heard() == [b"news"]


async def test_a_stream_without_a_valid_frame_is_counted_and_reported_to_the_node_with_its_source(
    start, make, node, eventually
):
    node.script["serve"] = (None, [])
    driver = await start()
    async with await trio.open_tcp_stream(*make.address) as stream:
        await stream.send_all(b"GET / HTTP/1.1\r\n\r\n")
        await eventually(lambda: driver.counters == {"streams: no frame": 1})
        assert node.inputs("serve") == [("serve", b"GET ", stream.socket.getsockname())]


# Seeds


class Names(trio.abc.HostnameResolver):
    def __init__(self, known):
        self.known = known

    async def getaddrinfo(self, host, port, *_how):
        name = host.decode() if isinstance(host, bytes) else host
        if name not in self.known:
            raise socket.gaierror(-2, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_DGRAM, 17, "", (self.known[name], port))]

    async def getnameinfo(self, sockaddr, flags):
        raise NotImplementedError


async def test_driver_starts_a_join_and_resolves_the_seeds_when_the_node_requests_it(start, node, eventually):
    trio.socket.set_custom_hostname_resolver(Names({"good": "10.0.0.7"}))
    node.script["join"] = [ResolveSeeds()]
    with capture_logs() as logs:
        await start(seeds=[("good", 7931), ("gone", 7931)])
        await eventually(lambda: len(node.log) == 3)
    assert node.log == [("start",), ("join",), ("resolved", [("10.0.0.7", 7931)])]
    assert [(entry["event"], entry["seed"]) for entry in logs] == [("seed.unresolved", "gone:7931")]


async def test_without_seeds_the_driver_starts_no_join(start, node):
    await start()
    assert node.log == [("start",)]


async def test_addresses_from_a_later_join_are_added_to_the_seeds(start, node, eventually):
    driver = await start(seeds=[("127.0.0.1", 1)])
    node.script["join"] = [ResolveSeeds()]
    driver.join([("127.0.0.1", 2), ("127.0.0.1", 1)])
    await eventually(lambda: node.inputs("resolved"))
    driver.join()
    await eventually(lambda: len(node.inputs("resolved")) == 2)
    for _, found in node.inputs("resolved"):
        assert sorted(found) == [("127.0.0.1", 1), ("127.0.0.1", 2)]


async def test_only_the_latest_join_addresses_are_kept_in_addition_to_the_configured_seeds(start, node, eventually):
    driver = await start(seeds=[("127.0.0.1", 1)])
    for port in range(2, 1002):
        driver.join([("127.0.0.1", port), ("127.0.0.1", 2)])
    node.script["join"] = [ResolveSeeds()]
    driver.join()
    await eventually(lambda: node.inputs("resolved"))
    ((_, found),) = node.inputs("resolved")
    assert sorted(port for _, port in found) == [1, 2, *range(1002 - MAX_ADDED_SEEDS + 1, 1002)]


async def test_a_seed_that_does_not_resolve_is_logged_at_once_and_then_once_a_minute(start, node, autojump_clock):
    """The driver looks the seed up every few seconds, but logs the failure only once a minute."""
    names = Names({"good": "10.0.0.7"})
    trio.socket.set_custom_hostname_resolver(names)
    node.script["join"] = [ResolveSeeds()]
    with capture_logs() as logs:
        driver = await start(seeds=[("good", 7931), ("gone", 7931)])
        for _ in range(26):
            await trio.sleep(5)
            driver.join()
        assert len(node.inputs("resolved")) >= 26
        assert [entry["seed"] for entry in logs] == ["gone:7931"] * 3
        names.known["gone"] = "10.0.0.8"
        driver.join()
        await trio.sleep(5)
        del names.known["gone"]
        driver.join()
        await trio.sleep(5)
    assert len(logs) == 4, "a seed that fails again is logged again"


async def test_the_node_gets_an_empty_list_if_no_seed_resolves(start, node, eventually):
    trio.socket.set_custom_hostname_resolver(Names({}))
    await start(ResolveSeeds(), seeds=[("gone", 7931)])
    await eventually(lambda: node.inputs("resolved") == [("resolved", [])])


# Commands, and the end of the driver


async def test_publishing_an_oversized_section_raises_in_the_caller(start, node):
    driver = await start()

    def refuse(kind, payload):
        raise SectionTooLarge(kind, len(payload), 16384)

    node.script["publish"] = refuse
    with pytest.raises(SectionTooLarge):
        driver.publish_section(1, bytes(20_000))


async def test_the_effects_of_a_command_before_the_start_are_executed(make, node, nursery, autojump_clock):
    """The agent publishes its record before the start, so that its first packets contain it."""
    driver = make()
    node.script["publish"] = [Wake(token(1), 1.0)]
    driver.publish_section(1, b"record")
    await nursery.start(driver.run)
    await trio.sleep(2)
    assert node.log == [("publish", 1, b"record"), ("start",), ("wake", token(1))]


async def test_leave_returns_when_the_node_reports_that_it_has_left(start, node, autojump_clock):
    node.script["leave"] = [Wake(token(1, Purpose.LEAVE), 2.0)]
    node.script["wake"] = [Left()]
    driver = await start()
    await driver.leave()
    assert trio.current_time() == 2.0
    node.script["leave"] = []
    await driver.leave()
    assert trio.current_time() == 2.0, "a second leave returns at once"


async def test_leave_is_cancelled_by_the_callers_deadline(start, autojump_clock):
    driver = await start()
    with trio.move_on_after(4) as scope:
        await driver.leave()
    assert scope.cancelled_caught


async def test_cancelling_the_driver_frees_the_port_and_drops_open_requests_and_timers(make, node, answering):
    node.script["start"] = [Ask(token(1), answering.address, b"silent", 60.0), Wake(token(2), 60.0)]
    answering.reply = lambda _payload: None
    driver = make()
    async with trio.open_nursery() as inner:
        await inner.start(driver.run)
        inner.cancel_scope.cancel()
    assert [entry[0] for entry in node.log] == ["start"]
    for sock in bind_udp_and_tcp(*make.address):
        getattr(sock, "sock", sock).close()
    driver.close()


async def test_an_exception_of_the_node_propagates_out_of_the_driver(make, node):
    def fail(_woken):
        raise ZeroDivisionError

    node.script |= {"start": [Wake(token(1), 0.0)], "wake": fail}
    with pytest.RaisesGroup(ZeroDivisionError, allow_unwrapped=True, flatten_subgroups=True):
        await make().run()


# New members


def join_of(node, node_id, *sections):
    """Adds a member with these sections to the core, and returns its join."""
    node.members[node_id] = SimpleNamespace(state=State.ALIVE, sections=dict.fromkeys(sections))
    return Changed(node_id, ChangeKind.JOINED)


def record_of(node, node_id):
    """Gives a member its record, and returns that change."""
    node.members[node_id].sections[SectionKind.RECORD] = None
    return Changed(node_id, ChangeKind.SECTION, SectionKind.RECORD)


def reported(observer):
    return [change for _, change in observer.told]


async def test_events_of_a_new_member_are_delayed_until_its_node_record_arrives(start, node, observer, autojump_clock):
    early = [join_of(node, b"new"), Changed(b"new", ChangeKind.VITALS)]
    others = [join_of(node, b"complete", SectionKind.RECORD), join_of(node, b"here")]
    driver = await start(*early, *others)
    assert reported(observer) == others
    driver.execute([record := record_of(node, b"new")])
    assert reported(observer) == [*others, *early, record]
    await trio.sleep(2 * RECORD_WAIT_SECONDS)
    assert reported(observer) == [*others, *early, record], "the timeout repeats nothing"


async def test_a_member_whose_record_never_comes_is_reported_after_a_timeout(start, node, observer, autojump_clock):
    driver = await start(join := join_of(node, b"new"))
    await trio.sleep(RECORD_WAIT_SECONDS - 0.1)
    assert (reported(observer), driver.has_joined) == ([], False)
    await trio.sleep(0.2)
    assert (reported(observer), driver.has_joined) == ([join], True)


async def test_a_member_that_leaves_without_a_record_is_reported_at_once(start, node, observer, autojump_clock):
    driver = await start(join := join_of(node, b"new"))
    node.members[b"new"].state = State.LEFT
    driver.execute([leave := Changed(b"new", ChangeKind.LEFT)])
    assert reported(observer) == [join, leave]


async def test_a_join_waits_only_for_the_records_of_its_first_members(start, node, autojump_clock):
    driver = await start(join_of(node, b"first"), seeds=[("127.0.0.1", 7931)])
    driver.execute([join_of(node, b"later")])
    assert driver.is_joining
    driver.execute([record_of(node, b"first")])
    assert not driver.is_joining
