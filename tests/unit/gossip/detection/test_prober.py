"""Probe rounds: the packets that a node sends, and the conditions for an accusation."""

from __future__ import annotations

import pytest
from shoal.gossip import (
    Ask,
    Changed,
    ChangeKind,
    ConnectionRefused,
    Node,
    Rank,
    Send,
    Settings,
    State,
    TimedOut,
    Vitals,
    Wake,
)
from shoal.gossip.values.effects import Purpose
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.items import pack_address
from shoal.gossip.wire.messages import (
    Ack,
    MessageFlag,
    Nack,
    NotMeReply,
    Ping,
    PingRequest,
    ReceiverStatus,
    TableSummary,
)

NO_SUMMARY = TableSummary(0, bytes(8), 0, 0, 0)


class Bench:
    """A node that knows the members 2 to n, and its probe timer."""

    def __init__(self, kit, told, members: int, settings: Settings | None = None) -> None:
        self.kit = kit
        self.node: Node = kit.node(1, settings)
        for number in range(2, members + 1):
            told(self.node, kit.row(number), sender=number)
        (self.tick,) = [e.token for e in kit.node(8).start(0.0) if isinstance(e, Wake)]
        self.target = 0

    def probe(self, now: float):
        """Fires the probe timer. Returns the ping and all effects."""
        effects = self.node.wake(self.tick, now)
        ((ping, to),) = self.kit.opened(effects, Ping)
        self.target = int(to[0].rpartition(".")[2])
        return ping, effects

    def fire(self, effects, purpose: Purpose, now: float):
        tokens = [e.token for e in effects if isinstance(e, Wake) and e.token.purpose is purpose]
        return [e for token in tokens for e in self.node.wake(token, now)]

    def ack(self, ping, now: float, **speaker):
        header = wire.pack_probe_header(
            wire.ACK, ping.request_id, self.kit.speaker(self.target, **speaker), 0, NO_SUMMARY
        )
        return self.node.receive(self.kit.frames.wrap(header), self.kit.address(self.target), now)

    def say(self, kind: int, sender: int, request: int, now: float):
        data = self.kit.frames.wrap(wire.pack_message(kind, self.kit.speaker(sender), request_id=request))
        return self.node.receive(data, self.kit.address(sender), now)

    def shown(self) -> State:
        return self.node.member(self.kit.id(self.target)).state


@pytest.fixture
def bench(kit, told):
    return lambda members, settings=None: Bench(kit, told, members, settings)


def after(effects, purpose: Purpose) -> float:
    return next(e.after for e in effects if isinstance(e, Wake) and e.token.purpose is purpose)


def test_a_missing_ack_does_not_delay_the_probes_of_the_other_members(bench):
    five = bench(5)
    targets = []
    for now in range(4):
        five.probe(float(now))
        targets.append(five.target)
    assert sorted(targets) == [2, 3, 4, 5]


def test_ping_includes_the_senders_view_of_the_targets_status(kit, bench, told):
    two = bench(2)
    told(two.node, kit.row(2, Rank.SUSPECT, accusers=(7,), incarnation=3), sender=2)
    ping, effects = two.probe(1.0)
    assert (ping.target, ping.target_generation) == (kit.id(2), 1000)
    assert (ping.target_rank, ping.target_incarnation) == (Rank.SUSPECT, 3)
    assert after(effects, Purpose.PROBE) == 1.0


def test_a_direct_ack_ends_the_round_without_an_indirect_probe(bench):
    three = bench(3)
    ping, effects = three.probe(1.0)
    (deadline,) = [e.token for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.DIRECT]
    assert not three.node.is_obsolete(deadline)
    three.ack(ping, 1.01)
    assert three.node.is_obsolete(deadline)
    assert not three.node.is_obsolete(three.tick)
    assert three.fire(effects, Purpose.DIRECT, 1.5) == []


def test_missing_ack_triggers_three_indirect_pings_and_a_tcp_ping(kit, bench):
    five = bench(5)
    ping, effects = five.probe(1.0)
    assert after(effects, Purpose.DIRECT) == 0.5
    asked = five.fire(effects, Purpose.DIRECT, 1.5)
    relays = kit.opened(asked, PingRequest)
    assert len(relays) == 3
    assert kit.address(five.target) not in [to for _, to in relays]
    assert {(m.request_id, m.target, m.wait_ms) for m, _ in relays} == {(ping.request_id, kit.id(five.target), 400)}
    (ask,) = [e for e in asked if isinstance(e, Ask)]
    assert (ask.to, ask.within) == (kit.address(five.target), 0.5)


@pytest.mark.parametrize("generation", [1000, 2000])
def test_ack_forwarded_by_another_member_keeps_the_probed_node_alive(kit, bench, generation):
    five = bench(5)
    ping, effects = five.probe(1.0)
    five.fire(effects, Purpose.DIRECT, 1.5)
    speaker = kit.speaker(five.target, generation=generation)
    relayed = wire.pack_probe_header(wire.ACK, ping.request_id, speaker, 8, NO_SUMMARY)
    five.node.receive(kit.frames.wrap(relayed), kit.address(2 if five.target != 2 else 3), 1.7)
    assert five.fire(effects, Purpose.ROUND, 2.0) == []
    assert five.shown() is State.ALIVE


def fail(bench: Bench, *, nacks: int, tcp=None, now: float = 1.0):
    """Runs a complete round that fails. Returns the effects of its end."""
    ping, effects = bench.probe(now)
    asked = bench.fire(effects, Purpose.DIRECT, now + 0.5)
    relays = [int(to[0].rpartition(".")[2]) for _, to in bench.kit.opened(asked, PingRequest)]
    said = [e for relay in relays[:nacks] for e in bench.say(wire.NACK, relay, ping.request_id, now + 0.9)]
    for ask in asked:
        if isinstance(ask, Ask) and tcp is not None:
            said += bench.node.answered(ask.token, tcp, now + 0.9)
    return said + bench.fire(asked, Purpose.ROUND, now + 1.0)


def accused(bench: Bench):
    """Returns the claim about the target after the round."""
    return bench.node._core.table.get(bench.kit.id(bench.target)).status


@pytest.mark.parametrize(
    ("outcome", "refused"),
    [(ConnectionRefused(closed=True), True), (ConnectionRefused(), False), (TimedOut(), False), (None, False)],
)
def test_suspicion_reports_a_closed_port_only_after_a_tcp_reset(kit, bench, outcome, refused):
    five = bench(5)
    fail(five, nacks=3, tcp=outcome)
    status = accused(five)
    assert status.accusers == (kit.id(1)[:8],)
    assert status.refused_accusers == (status.accusers if refused else ())


def test_tcp_reset_does_not_count_as_a_closed_port_if_other_packets_contradict_the_reset(kit, bench, told):
    """Repeats the same round, each time with one additional event."""

    def refused_with(happens):
        five = bench(5)
        ping, effects = five.probe(1.0)
        asked = five.fire(effects, Purpose.DIRECT, 1.5)
        happens(five, ping)
        for ask in asked:
            if isinstance(ask, Ask):
                five.node.answered(ask.token, ConnectionRefused(closed=True), 1.6)
        for relay in {2, 3, 4, 5} - {five.target}:
            five.say(wire.NACK, relay, ping.request_id, 1.7)
        five.fire(asked, Purpose.ROUND, 2.0)
        assert five.shown() is State.SUSPECT
        return bool(accused(five).refused_accusers)

    def at(bench, number):
        return bench.kit.address(number)

    def another(bench, ping):
        stranger = wire.pack_message(wire.NOT_ME, kit.speaker(9), request_id=ping.request_id)
        bench.node.receive(kit.frames.wrap(stranger), kit.address(9), 1.55)

    assert refused_with(lambda five, _: None)
    assert refused_with(lambda five, _: five.node.returned(at(five, five.target), closed=True))
    assert refused_with(lambda five, _: five.node.returned(at(five, 9), closed=False)), (
        "the refusal came from another address"
    )
    assert not refused_with(lambda five, _: five.node.returned(at(five, five.target), closed=False))
    assert not refused_with(lambda five, _: five.say(wire.GOSSIP, five.target, 0, 1.55)), (
        "a packet of the target arrived"
    )
    assert not refused_with(another), "another node has the address"


def test_an_icmp_error_is_counted_and_does_not_make_the_target_a_suspect(kit, bench):
    five = bench(5)
    five.probe(1.0)
    for closed in (True, False):
        five.node.returned(kit.address(five.target), closed=closed)
    assert five.node.counters["datagrams returned: port closed"] == 1
    assert five.node.counters["datagrams returned: other reasons"] == 1
    assert five.shown() is State.ALIVE


def test_ack_timeout_does_not_repeat_indirect_pings_that_were_already_sent(kit, bench):
    """An answer of another node triggers the indirect requests early, so the later timeout must not send them again."""
    five = bench(5)
    ping, effects = five.probe(1.0)
    early = five.say(wire.NOT_ME, 9, ping.request_id, 1.1)
    assert [e for e in early if isinstance(e, Ask)]
    assert five.fire(effects, Purpose.DIRECT, 1.5) == []


def test_node_suspects_a_silent_member_once_an_indirect_ping_returns_a_nack(kit, bench):
    five = bench(5)
    effects = fail(five, nacks=1)
    assert Changed(kit.id(five.target), ChangeKind.SUSPECTED) in effects
    row = five.node._core.table.get(kit.id(five.target)).row
    assert row.status.accusers == (kit.id(1)[:8],)


def test_node_does_not_suspect_a_silent_member_if_no_indirect_ping_returns_a_nack(bench):
    five = bench(5)
    fail(five, nacks=0)
    assert five.shown() is State.ALIVE
    assert five.node.counters["accusations without witness withheld"] == 1


def test_node_in_a_two_node_cluster_suspects_its_silent_peer_without_needing_a_nack(bench):
    two = bench(2)
    fail(two, nacks=0)
    assert two.shown() is State.SUSPECT


def test_node_suspects_a_member_early_once_all_indirect_pings_and_the_tcp_ping_fail(bench):
    five = bench(5)
    ping, effects = five.probe(1.0)
    asked = five.fire(effects, Purpose.DIRECT, 1.5)
    (ask,) = [e for e in asked if isinstance(e, Ask)]
    five.node.answered(ask.token, ConnectionRefused(), 1.51)
    for number in {2, 3, 4, 5} - {five.target}:
        assert five.shown() is State.ALIVE
        five.say(wire.NACK, number, ping.request_id, 1.6)
    assert five.shown() is State.SUSPECT


def test_a_target_that_acks_only_over_tcp_stays_alive_and_is_flagged_udp_broken(kit, bench):
    five = bench(5)
    ping, effects = five.probe(1.0)
    asked = five.fire(effects, Purpose.DIRECT, 1.5)
    (ask,) = [e for e in asked if isinstance(e, Ask)]
    ack = wire.pack_probe_header(wire.ACK, ping.request_id, kit.speaker(five.target), 0, NO_SUMMARY)
    five.node.answered(ask.token, kit.frames.wrap(ack), 1.6)
    ended = five.fire(asked, Purpose.ROUND, 2.0)
    assert ended == [Changed(kit.id(five.target), ChangeKind.UDP_BROKEN)]
    assert five.shown() is State.ALIVE
    assert five.node.member(kit.id(five.target)).udp_broken
    late = five.ack(ping, 2.5)
    assert Changed(kit.id(five.target), ChangeKind.UDP_WORKS) in late


def test_a_target_that_restarts_between_the_udp_and_tcp_pings_is_not_flagged_udp_broken(kit, bench):
    five = bench(5)
    ping, effects = five.probe(1.0)
    asked = five.fire(effects, Purpose.DIRECT, 1.5)
    (ask,) = [e for e in asked if isinstance(e, Ask)]
    successor = kit.speaker(five.target, generation=kit.speaker(five.target).generation + 1)
    ack = wire.pack_probe_header(wire.ACK, ping.request_id, successor, 0, NO_SUMMARY)
    five.node.answered(ask.token, kit.frames.wrap(ack), 1.6)
    assert Changed(kit.id(five.target), ChangeKind.UDP_BROKEN) not in five.fire(asked, Purpose.ROUND, 2.0)
    assert five.shown() is State.ALIVE
    assert not five.node.member(kit.id(five.target)).udp_broken


def test_ack_over_tcp_starts_a_sync_if_the_member_table_hashes_differ(kit, bench):
    """A node without UDP receives no gossip. It learns what it missed only from the state that streams report."""
    five = bench(5)
    _, effects = five.probe(1.0)
    asked = five.fire(effects, Purpose.DIRECT, 1.5)
    (ask,) = [e for e in asked if isinstance(e, Ask)]
    request = wire.decode_message(kit.frames.unwrap(ask.payload)).request_id
    flags = MessageFlag.VITALS | MessageFlag.YOUNG
    header = wire.pack_probe_header(
        wire.ACK, request, kit.speaker(five.target), flags, TableSummary(0, bytes(8), 77, 0, 0)
    )
    told = five.node.answered(ask.token, kit.frames.wrap(header + Vitals(ram_available_mb=7).pack()), 1.6)
    assert five.node.member(kit.id(five.target)).vitals.ram_available_mb == 7
    assert [e for e in told if isinstance(e, Wake) and e.token.purpose is Purpose.SYNC]


def test_a_ping_over_tcp_with_a_different_table_hash_starts_a_sync(kit, bench):
    five = bench(5)
    header = wire.pack_probe_header(
        wire.PING, 5, kit.speaker(2), MessageFlag.YOUNG, TableSummary(0, bytes(8), 77, 0, 0)
    )
    ping = kit.frames.wrap(
        header + wire.pack_ping_target(kit.id(1), 1000, Rank.ALIVE, 0) + pack_address(kit.address(2))
    )
    _, effects = five.node.serve(ping, kit.address(2), 1.0)
    assert [e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.SYNC]


def test_node_still_suspects_a_silent_member_after_an_invalid_reply_to_the_tcp_ping(kit, bench):
    five = bench(5)
    ping, effects = five.probe(1.0)
    asked = five.fire(effects, Purpose.DIRECT, 1.5)
    (ask,) = [e for e in asked if isinstance(e, Ask)]
    other = wire.pack_probe_header(wire.ACK, ping.request_id, kit.speaker(77), 0, NO_SUMMARY)
    five.node.answered(ask.token, kit.frames.wrap(other), 1.6)
    five.node.answered(ask.token, b"junk", 1.6)
    five.say(wire.NACK, 2 if five.target != 2 else 3, ping.request_id, 1.7)
    five.fire(asked, Purpose.ROUND, 2.0)
    assert five.shown() is State.SUSPECT


def test_node_sends_indirect_pings_at_once_if_the_wrong_node_answers_its_ping(kit, bench):
    five = bench(5)
    ping, _ = five.probe(1.0)
    asked = five.say(wire.NOT_ME, 77, ping.request_id, 1.1)
    assert len(kit.opened(asked, PingRequest)) == 3


def test_node_slows_its_probing_when_some_indirect_pings_get_no_reply(bench):
    five = bench(5)
    fail(five, nacks=1)
    assert five.node.health == 1  # two nacks are missing
    _, effects = five.probe(5.0)
    assert (after(effects, Purpose.PROBE), after(effects, Purpose.DIRECT)) == (2.0, 1.0)
    ping, _ = five.probe(9.0)
    five.ack(ping, 9.1)
    assert five.node.health == 0


def test_failed_probe_adds_no_local_health_penalty_if_every_indirect_ping_returns_a_nack(bench):
    five = bench(5)
    fail(five, nacks=3, tcp=TimedOut())
    assert five.node.health == 0
    assert five.shown() is State.SUSPECT


def test_the_ack_timeout_adapts_to_the_measured_round_trip_time(bench):
    two = bench(2)
    ping, _ = two.probe(1.0)
    two.ack(ping, 1.001)
    _, effects = two.probe(2.0)
    assert after(effects, Purpose.DIRECT) == pytest.approx(0.1)
    slow = bench(2)
    ping, _ = slow.probe(1.0)
    slow.ack(ping, 8.0)  # late, but it still updates the round-trip time
    _, effects = slow.probe(9.0)
    assert after(effects, Purpose.DIRECT) == pytest.approx(0.75)


def test_node_does_not_suspect_its_only_peer_when_sending_the_ping_fails(kit, bench):
    two = bench(2)
    _, effects = two.probe(1.0)
    two.node.send_failed(kit.address(2), 1.0)
    asked = two.fire(effects, Purpose.DIRECT, 1.5)
    two.fire(asked, Purpose.ROUND, 2.0)
    assert two.shown() is State.ALIVE


def test_failing_to_send_an_indirect_ping_request_adds_no_local_health_penalty(kit, bench):
    five = bench(5)
    ping, effects = five.probe(1.0)
    asked = five.fire(effects, Purpose.DIRECT, 1.5)
    (_, first), *others = kit.opened(asked, PingRequest)
    for _, to in others:
        five.node.send_failed(to, 1.5)
    five.say(wire.NACK, int(first[0].rpartition(".")[2]), ping.request_id, 1.6)
    five.fire(asked, Purpose.ROUND, 2.0)
    assert five.node.health == 0


def test_indirect_ping_request_from_a_new_address_does_not_change_the_senders_stored_address(kit, bench):
    three = bench(3)
    request = wire.pack_ping_request(42, kit.speaker(2, incarnation=5), (kit.id(3), 1000, 400), kit.address(3))
    three.node.receive(kit.frames.wrap(request), ("192.0.2.1", 1), 1.0)
    assert three.node.member(kit.id(2)).address == kit.address(2)


def test_node_that_pings_for_a_peer_forwards_a_late_ack_even_after_sending_a_nack(kit, bench):
    three = bench(3)
    request = wire.pack_ping_request(42, kit.speaker(2), (kit.id(3), 1000, 400), kit.address(3))
    effects = three.node.receive(kit.frames.wrap(request), kit.address(2), 1.0)
    ((ping, to),) = kit.opened(effects, Ping)
    assert to == kit.address(3)
    assert after(effects, Purpose.RELAY) == 0.4
    ((nack, origin),) = kit.opened(three.fire(effects, Purpose.RELAY, 1.4), Nack)
    assert (nack.request_id, origin) == (42, kit.address(2))
    three.target = 3
    ((ack, origin),) = kit.opened(three.ack(ping, 1.6), Ack)
    assert (ack.request_id, ack.sender, origin) == (42, kit.speaker(3), kit.address(2))


def test_node_serves_indirect_ping_requests_again_after_a_burst_hit_the_rate_limit(kit, bench):
    three = bench(3)
    request = kit.frames.wrap(wire.pack_ping_request(42, kit.speaker(2), (kit.id(3), 1000, 400), kit.address(3)))
    burst = [three.node.receive(request, kit.address(2), 1.0 + number / 100) for number in range(257)]
    assert kit.opened(burst.pop(), Nack)
    for effects in burst:
        three.fire(effects, Purpose.RELAY, 4.0)
    assert kit.opened(three.node.receive(request, kit.address(2), 20.0), Ping)


def test_a_ping_request_for_an_unknown_target_gets_only_a_nack(kit, bench):
    two = bench(2)
    request = wire.pack_ping_request(42, kit.speaker(2), (kit.id(66), 1000, 400), kit.address(66))
    effects = two.node.receive(kit.frames.wrap(request), kit.address(2), 1.0)
    ((nack, origin),) = kit.opened(effects)
    assert isinstance(nack, Nack)
    assert origin == kit.address(2)


def ping_to(kit, target: int, generation: int = 1000, rank: Rank = Rank.ALIVE, incarnation: int = 0) -> bytes:
    header = wire.pack_probe_header(wire.PING, 5, kit.speaker(2), 0, NO_SUMMARY)
    return kit.frames.wrap(header + wire.pack_ping_target(kit.id(target), generation, rank, incarnation))


def test_ack_to_an_unverified_address_is_no_larger_than_the_ping(kit, bench):
    sole_exception = bench(1)
    ping = ping_to(kit, 1)
    ((ack, to),) = kit.opened(sole_exception.node.receive(ping, kit.address(2), 1.0), Ack)
    assert (ack.request_id, ack.sender.node_id, to) == (5, kit.id(1), kit.address(2))
    sent = [e.data for e in sole_exception.node.receive(ping, kit.address(2), 1.0) if hasattr(e, "data")]
    assert all(len(data) <= len(ping) for data in sent)


def test_ping_meant_for_another_node_id_gets_a_wrong_node_reply(kit, bench):
    ((answer, _),) = kit.opened(bench(1).node.receive(ping_to(kit, 50), kit.address(2), 1.0))
    assert isinstance(answer, NotMeReply)
    assert answer.sender.node_id == kit.id(1)


def test_node_raises_its_incarnation_when_a_ping_says_that_it_is_suspected(kit, bench):
    sole_exception = bench(1)
    effects = sole_exception.node.receive(ping_to(kit, 1, rank=Rank.SUSPECT), kit.address(2), 1.0)
    acks = kit.opened(effects, Ack)
    assert acks[0][0].sender.incarnation == 1


@pytest.mark.parametrize("refused", [(), (3,)])
def test_node_raises_its_incarnation_when_an_ack_says_that_it_is_suspected(kit, told, refused):
    """The suspected node learns of the suspicion from the answer to its ping. A filter may block all other packets."""
    two, one = kit.node(2), kit.node(1)
    told(one, kit.row(2), sender=2)
    told(two, kit.row(1), sender=1)
    two._parts.broadcaster.clear()  # a ping with news would be long enough for an answer with the whole row
    told(one, kit.row(2, Rank.SUSPECT, accusers=(3,), refused=refused), now=1.0)
    (tick,) = [e.token for e in kit.node(8).start(0.0) if isinstance(e, Wake)]
    (ping,) = [e.data for e in two.wake(tick, 1.0) if isinstance(e, Send) and e.to == kit.address(1)]
    (answer,) = [e for e in one.receive(ping, kit.address(2), 1.1) if isinstance(e, Send) and e.to == kit.address(2)]
    ((ack, _),) = kit.opened([answer], Ack)
    assert ack.items.receiver_status == ReceiverStatus(1000, 0, Rank.SUSPECT, refused=bool(refused))
    two.lagged(0.1, 1.15)  # worsens its health to 1, so that the effect of the ack is visible
    two.receive(answer.data, kit.address(1), 1.2)
    assert two.me.incarnation == 1
    assert two.health == (0 if refused else 1), "the health does not change because of a filter"


def test_node_raises_its_restart_counter_when_a_ping_reports_a_higher_value(kit, bench):
    sole_exception = bench(1)
    effects = sole_exception.node.receive(ping_to(kit, 1, generation=2000), kit.address(2), 1.0)
    assert kit.opened(effects, Ack)[0][0].sender.generation == 2001


def test_node_considers_itself_cut_off_only_while_no_packets_arrive(kit, bench):
    from shoal.gossip import Isolation

    five = bench(5)
    _, effects = five.probe(3.9)
    assert Isolation(isolated=True) not in effects
    _, effects = five.probe(4.1)
    assert Isolation(isolated=True) in effects
    assert five.node.isolated
    fail(five, nacks=0, now=5.0)
    assert five.shown() is State.ALIVE
    fail(five, nacks=0, now=9.0)  # after two times the shortest suspicion, no witness is needed
    assert five.shown() is State.SUSPECT
    effects = five.say(wire.GOSSIP, 3, 0, 11.0)
    assert Isolation(isolated=False) in effects
    assert not five.node.isolated


def test_node_that_never_had_a_peer_does_not_consider_itself_cut_off(kit):
    node = kit.node(1)
    (token,) = [e.token for e in kit.node(8).start(0.0) if isinstance(e, Wake)]
    node.wake(token, 1000.0)
    assert not node.isolated


def test_probes_are_counted_and_measured(bench):
    two = bench(2)
    ping, _ = two.probe(0.0)
    two.ack(ping, 0.004)
    _, effects = two.probe(1.0)
    two.fire(effects, Purpose.DIRECT, 1.5)
    counters = two.node.counters
    assert (counters["probes sent"], counters["probes acked"], counters["probes failed"]) == (2, 1, 0)
    assert sum(two.node.round_trips.counts) == 1
    assert two.node.round_trips.total == pytest.approx(0.004)
    assert two.node.changes[ChangeKind.JOINED] == 1
    assert two.node.queued >= 0


def test_node_never_asks_itself_to_send_an_indirect_ping(kit):
    node = kit.node(1)
    node._core.record_sender(kit.id(1))
    assert node._parts.prober._choose_relays(kit.id(2), 0.0) == []
