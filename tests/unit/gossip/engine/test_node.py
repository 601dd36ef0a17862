"""Commands to a node, and its handling of invalid packets."""

from __future__ import annotations

import pytest
from shoal.gossip import Changed, ChangeKind, Left, Node, Note, Rank, Send, State, UnknownNode, Vitals, Wake
from shoal.gossip.values.effects import Purpose
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import items
from shoal.gossip.wire.frames import DATAGRAM_BYTES, PlainFrameCodec
from shoal.gossip.wire.messages import Ack, GossipMessage


@pytest.fixture
def node(kit, told) -> Node:
    node = kit.node(1)
    for number in (2, 3, 9):
        told(node, kit.row(number))
    return node


def test_a_leaving_node_gossips_and_acks_its_left_status_for_two_seconds(kit, node):
    effects = node.leave(1.0)
    assert Changed(kit.id(1), ChangeKind.LEFT) in effects
    told = kit.opened(effects, GossipMessage)
    assert {to for _, to in told} == {kit.address(number) for number in (2, 3, 9)}
    assert all(m.items.rows[0] == kit.row(1, Rank.LEFT) for m, _ in told)
    header = wire.pack_probe_header(wire.PING, 5, kit.speaker(2), 0, (0, bytes(8), 0, 0, 0))
    ping = kit.frames.wrap(header + wire.pack_ping_target(kit.id(1), 1000, Rank.ALIVE, 0) + items.pack_row(kit.row(4)))
    ((ack, _),) = kit.opened(node.receive(ping, kit.address(2), 1.5), Ack)
    assert kit.row(1, Rank.LEFT) in ack.items.rows
    now = 1.0
    while Left() not in effects:
        (wake,) = [e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.LEAVE]
        now += wake.after
        effects = node.wake(wake.token, now)
        told = kit.opened(effects, GossipMessage)
        assert len(told) == (4 if now < 3.0 else 0)
        assert all(m.items.rows[0] == kit.row(1, Rank.LEFT) for m, _ in told)
    assert now == 3.0
    assert node.me.state is State.LEFT


def test_a_node_without_peers_leaves_the_cluster_without_delay(kit):
    (wake,) = [e for e in kit.node(1).leave(1.0) if isinstance(e, Wake)]
    assert wake.after == 0.0


def test_forgetting_an_unknown_node_or_ourselves_is_refused(kit, node):
    for number in (77, 1):
        with pytest.raises(UnknownNode, match=kit.id(number).hex()):
            node.forget(kit.id(number), 1.0)


@pytest.mark.parametrize(
    "junk", [b"", b"\x00" * 40, b"GET / HTTP/1.1\r\n\r\n", PlainFrameCodec("other").wrap(b"x" * 50)]
)
def test_a_foreign_packet_is_counted_logged_once_a_minute_and_changes_no_member(kit, node, junk):
    before = [*node.members()]
    (note,) = node.receive(junk, ("192.0.2.1", 99), 1.0)
    assert isinstance(note, Note)
    assert note.fields["source"] == "192.0.2.1:99"
    assert node.receive(junk, ("192.0.2.1", 99), 50.0) == []
    assert len(node.receive(junk, ("192.0.2.1", 99), 62.0)) == 1
    assert sum(count for name, count in node.counters.items() if name.startswith("refused")) == 3
    assert [*node.members()] == before


def test_a_valid_frame_with_a_malformed_message_is_counted_and_logged(kit, node):
    """Only a member or somebody with the key can make a valid frame, so an administrator must learn of it."""
    (note,) = node.receive(kit.frames.wrap(b"\x01" * 60), kit.address(2), 1.0)
    assert (note.event, note.fields["source"]) == ("packet.refused", "10.0.0.2:7931")
    later_type = wire.pack_message(99, kit.speaker(2))
    assert node.receive(kit.frames.wrap(later_type), kit.address(2), 1.0) == [], "as from a later version"
    assert any(name.startswith("malformed") for name in node.counters)
    assert node.serve(kit.frames.wrap(b"junk"), kit.address(2), 1.0)[0] is None


def test_node_does_not_answer_a_reply_message_sent_as_a_tcp_request(kit, node):
    data = kit.frames.wrap(wire.pack_message(wire.PULLED, kit.speaker(2)))
    assert node.serve(data, kit.address(2), 1.0) == (None, [])


def test_no_datagram_exceeds_1200_bytes_however_long_the_gossip_queue(kit, told, node):
    node.publish(1, bytes(440), 0.0)
    for number in range(10, 200):
        told(node, kit.row(number, section_versions=(items.SectionVersion(1, 1, bytes(8)),)), sender=number)
    for number in range(10, 200):
        node._parts.broadcaster.queue_row(kit.id(number), 0.0)
    effects = [
        e for now in range(20) for e in node._parts.broadcaster.gossip_now(float(now), 3) or node._core.take_effects()
    ]
    effects += node.wake(next(e.token for e in kit.node(8).start(0.0) if isinstance(e, Wake)), 30.0)
    sizes = [len(e.data) for e in effects if isinstance(e, Send)]
    assert max(sizes) <= DATAGRAM_BYTES
    assert max(sizes) > DATAGRAM_BYTES - 100


def test_gossip_ticks_only_while_something_is_queued(kit, told):
    ticks, node = 0, kit.node(1)
    effects = told(node, kit.row(2))
    pending = [e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.GOSSIP]
    while pending and ticks < 100:
        effects = node.wake(pending.pop().token, 2.0 + ticks)
        ticks += 1
        pending += [e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.GOSSIP]
    assert 0 < ticks < 20


def test_gossip_to_a_suspected_member_starts_with_that_members_status(kit, told, node):
    told(node, kit.row(2, Rank.SUSPECT, accusers=(9,)))
    told(node, kit.row(10), sender=10)
    sent = []
    for now in range(30):
        node._parts.broadcaster.queue_row(kit.id(10), float(now))
        node._parts.broadcaster.gossip_now(float(now), 4)
        sent += [m for m, to in kit.opened(node._core.take_effects(), GossipMessage) if to == kit.address(2)]
    assert sent
    assert all(message.items.rows[0].status.node_id == kit.id(2) for message in sent)


def test_node_republishes_its_load_metrics_only_when_they_are_old_or_changed_significantly(kit, node):
    assert Changed(kit.id(1), ChangeKind.VITALS) in node.set_vitals(Vitals(ram_available_mb=1000), 1.0)
    assert node.set_vitals(Vitals(ram_available_mb=5000), 1.5) == []
    assert node.set_vitals(Vitals(ram_available_mb=1001), 10.0) == []
    assert node.set_vitals(Vitals(ram_available_mb=5000), 10.0) != []
    assert node.set_vitals(Vitals(ram_available_mb=5000), 41.0) != []
    assert node.me.vitals == Vitals(counter=401, ram_available_mb=5000), "ticks of 0.1 s since the first"


def test_load_metrics_are_refreshed_every_second_for_ten_seconds_after_a_member_joins(kit, told, node):
    """Nodes that receive vitals in a ping assume that they are new. Old ones would make this node's clock look late."""
    load = Vitals(ram_available_mb=1000)
    node.set_vitals(load, 1.0)
    told(node, kit.row(30), now=20.0)
    assert [second for second in range(20, 50) if node.set_vitals(load, float(second))] == [*range(20, 30)]


def test_node_dates_a_members_load_metrics_by_their_reported_age(kit, node):
    def arrive(counter: int, age: float, now: float):
        data = items.pack_vitals(kit.id(2), 1000, age, Vitals(counter=counter, ram_available_mb=counter).pack())
        return node.receive(kit.gossip(9, data), kit.address(9), now)

    assert Changed(kit.id(2), ChangeKind.VITALS) in arrive(5, 2.0, 10.0)
    assert arrive(4, 0.0, 11.0) == []
    member = node.member(kit.id(2))
    assert (member.vitals.ram_available_mb, member.vitals_at) == (5, 8.0)


def arrives(kit, node, counter, age, now, *, generation=1000):
    data = items.pack_vitals(kit.id(2), generation, age, Vitals(counter=counter).pack())
    node.receive(kit.gossip(9, data), kit.address(9), now)
    return node.member(kit.id(2)).began_at


def test_node_estimates_a_members_clock_from_the_least_delayed_load_report(kit, node):
    assert arrives(kit, node, 100, 2.0, 30.0) == 18.0
    assert arrives(kit, node, 100, 0.0, 45.0) == 18.0, "the same row again, forwarded 15 s later"
    assert arrives(kit, node, 400, 0.0, 56.5) == 16.5
    assert arrives(kit, node, 500, 3.0, 70.0) == 16.5


def test_estimate_of_a_members_clock_recovers_from_a_forged_timestamp_at_the_next_report(kit, node):
    """The owner cannot notice the forgery, because the counter is correct. Its failures once ended 1.8 h too early."""
    assert arrives(kit, node, 100, 0.0, 30.0) == 20.0
    assert arrives(kit, node, 100, 6000.0, 31.0) == 21.0 - 6000.0
    assert arrives(kit, node, 115, 0.0, 31.5) == 20.0


def test_estimate_of_a_members_clock_resets_when_the_member_restarts(kit, told, node):
    assert arrives(kit, node, 100, 0.0, 30.0) == 20.0
    told(node, kit.row(2, generation=1001), now=40.0)
    assert node.member(kit.id(2)).began_at is None, "counters of an earlier run do not count"
    assert arrives(kit, node, 5, 0.0, 41.0, generation=1001) == 40.5


def test_clock_estimates_of_peers_are_adjusted_by_the_duration_of_a_suspend(kit, node):
    node.set_vitals(Vitals(load1_centi=1), 10.0)
    began, clock = arrives(kit, node, 100, 0.0, 30.0), node.clock(30.0)
    node.resumed(3600.0, 30.0)
    assert node.member(kit.id(2)).began_at == began - 3600.0
    assert node.clock(30.0) == clock + 3600.0


def test_node_restarts_its_suspicion_timeouts_after_the_machine_resumes_from_suspend(kit, told, node):
    told(node, kit.row(2, Rank.SUSPECT, accusers=(9,)), now=1.0)
    effects = node.resumed(3600.0, 100.0)
    assert [e.after for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.SUSPICION] == [24.0]
    assert [e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.SYNC]
    assert node._core.no_accusations_until > 0
    assert len(node._parts.broadcaster) == 0


def answered(kit, node, *numbers):
    """Marks these members as having answered a ping. Only their addresses are stored for the next start."""
    for number in numbers:
        node._core.record_reached_address(kit.id(number), kit.address(number))


def test_saved_peer_list_omits_members_that_left_or_are_known_only_from_gossip(kit, told, node):
    told(node, kit.row(3, Rank.LEFT))
    told(node, kit.row(4))
    answered(kit, node, 2, 3, 9)
    assert set(node.snapshot()) == {kit.address(2), kit.address(9)}


def test_saved_peer_list_ends_with_the_eight_most_recently_dead_members(kit, told):
    node = kit.node(1, remembered=[kit.address(1), kit.address(2), kit.address(40)])
    for number in range(20, 33):
        told(node, kit.row(number, Rank.DEAD, incarnation=1), age=0, now=float(number))
    told(node, kit.row(2), now=40.0)
    told(node, kit.row(3, Rank.LEFT), now=40.0)
    answered(kit, node, 3, 9, *range(21, 33))
    lost = [kit.address(number) for number in range(32, 24, -1)]
    assert list(node.snapshot()) == [kit.address(2), kit.address(9), *lost]


def test_saved_peer_list_keeps_earlier_addresses_that_did_not_answer(kit, told):
    node = kit.node(1, remembered=[kit.address(1), kit.address(2), kit.address(40)])
    told(node, kit.row(2, Rank.LEFT))
    answered(kit, node, 2, 9)
    assert list(node.snapshot()) == [kit.address(9), kit.address(40)]


def test_load_metrics_are_refreshed_every_second_for_ten_seconds_after_a_member_restarts(kit, told, node):
    """It is not new here, but it has lost what it knew about this node's clock."""
    load = Vitals(ram_available_mb=1000)
    node.set_vitals(load, 1.0)
    told(node, kit.row(2, generation=1001), now=20.0)
    assert [second for second in range(20, 50) if node.set_vitals(load, float(second))] == [*range(20, 30)]
