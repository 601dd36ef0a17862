"""A stream changes nothing until its sender has answered a ping. Each attack here once worked on real agents."""

import pytest
from shoal.gossip import Ask, ConnectionRefused, Rank, SectionKind, Send, State, Wake
from shoal.gossip.membership.stream_senders import MAX_STREAMS, MAX_STREAMS_PER_HOST, MAX_WAITING, MAX_WAITING_BYTES
from shoal.gossip.values.effects import Purpose
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import items
from shoal.gossip.wire.messages import MemberRow, MessageItems, Ping, PushRequest, SenderStatus, TableSummary

from ..rig import Rig

NOTHING = TableSummary(0, bytes(8), 0, 0, 0)
UNPROVEN = "streams with an unproven address"
every_kind = pytest.mark.parametrize("kind", [wire.SYNC, wire.PUSH, wire.PING])


@pytest.fixture
def node(kit):
    node = kit.node(1)
    node.meets_unknown_senders = True
    for number in (2, 3):
        node.meet(kit.speaker(number), kit.address(number))
    return node


@pytest.fixture
def say_left(kit, node):
    """Sends `left 2` in a stream from the host of node `source`, and returns the effects."""

    def say(kind, speaker, claimed, *more, source=66, now=1.0):
        body = [items.pack_bucket_hashes([0] * items.BUCKETS), items.pack_row(kit.row(2, Rank.LEFT)), *more]
        if claimed is not None:
            body.append(items.pack_address(kit.address(claimed)))
        head = wire.pack_message(kind, speaker)
        if kind == wire.PING:
            head = wire.pack_probe_header(kind, 1, speaker, 0, NOTHING) + wire.pack_ping_target(kit.id(1), 1000, 0, 0)
        return node.serve(kit.frames.wrap(head + b"".join(body)), (kit.address(source)[0], 40_000), now)[1]

    return say


def ack(kit, sender, request):
    return kit.frames.wrap(wire.pack_probe_header(wire.ACK, request, kit.speaker(sender), 0, NOTHING))


def repeated_by_tcp(node, effects):
    (timer,) = [e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.PROOF]
    return [e for e in node.wake(timer.token, 1.5) if isinstance(e, Ask)]


@every_kind
def test_unknown_sender_with_a_closed_port_cannot_change_the_member_table(kit, node, say_left, kind):
    before = node._core.table.hash
    (ask,) = repeated_by_tcp(node, say_left(kind, kit.speaker(66), 66))
    node.answered(ask.token, ConnectionRefused(closed=True), 1.6)
    node.receive(kit.gossip(66, items.pack_row(kit.row(2, Rank.LEFT))), kit.address(66), 2.0)
    assert (node._core.table.hash, node.counters[UNPROVEN]) == (before, 1)


@every_kind
@pytest.mark.parametrize("lie", [(3, None), (3, 3), (3, 66), (1, None), (1, 1), (1, 66)])
def test_node_ignores_a_tcp_message_that_uses_a_members_id_from_another_host(kit, node, say_left, kind, lie):
    sender, claimed = lie
    before = node._core.table.hash
    say_left(kind, kit.speaker(sender, incarnation=1), claimed)
    assert node._core.table.hash == before


@every_kind
@pytest.mark.parametrize("sender", [3, 66])
def test_node_ignores_a_tcp_message_whose_sender_claims_a_third_partys_address(kit, node, say_left, kind, sender):
    before = node._core.table.hash
    row = items.pack_row(MemberRow(kit.status(sender, incarnation=1)._replace(address=("203.0.113.9", 53))))
    effects = say_left(kind, kit.speaker(sender), sender, row, source=sender)
    assert not [e for e in effects if isinstance(e, Send | Ask)]
    assert node._core.table.hash == before


@every_kind
def test_node_merges_a_tcp_message_from_a_members_known_host_at_once(kit, node, say_left, kind):
    say_left(kind, kit.speaker(3), 3, source=3)
    assert node.member(kit.id(2)).state is State.LEFT


@every_kind
def test_node_merges_an_unknown_senders_tcp_message_only_after_the_sender_acks_a_ping(kit, node, say_left, kind):
    effects = say_left(kind, kit.speaker(66), 66)
    ((ping, to),) = kit.opened(effects, Ping)
    node.receive(ack(kit, 66, ping.request_id + 1), to, 1.1)
    node.receive(ack(kit, 3, ping.request_id), to, 1.1)
    assert node.member(kit.id(2)).state is State.ALIVE
    node.receive(ack(kit, 66, ping.request_id), to, 1.2)
    assert node.member(kit.id(2)).state is State.LEFT
    assert repeated_by_tcp(node, effects) == []


@pytest.mark.parametrize("udp_works", [True, False])
def test_a_joining_node_becomes_a_member_only_after_it_acks_a_ping_over_udp_or_tcp(kit, node, udp_works):
    joiner = kit.node(7)
    joiner.publish(SectionKind.RECORD, b"seven", 0.0)
    (join,) = joiner.resolved([node.address], 1.0)
    _, effects = node.serve(join.payload, joiner.address, 1.0)
    assert node.member(kit.id(7)) is None
    if udp_works:
        kit.answer_pings(effects, node, joiner, 1.1)
    else:
        (ask,) = repeated_by_tcp(node, effects)
        reply, in_return = joiner.serve(ask.payload, node.address, 1.5)
        assert in_return == [], "a ping for proof causes no other"
        node.answered(ask.token, reply, 1.6)
    assert node.member(kit.id(7)).sections[SectionKind.RECORD].payload == b"seven"
    assert node.joined


@pytest.mark.parametrize("padding", [10, 60_000])
def test_flood_of_unverified_tcp_messages_does_not_push_out_another_hosts_pending_message(kit, node, say_left, padding):
    ((ping, to),) = kit.opened(say_left(wire.PUSH, kit.speaker(7), 7, source=7), Ping)
    for number in range(1, 301):
        stranger = SenderStatus(number.to_bytes(16, "big"), 1, 0)
        say_left(wire.PING, stranger, 66, items.pack_padding(padding))
    assert 300 - node.counters[UNPROVEN] <= min(MAX_WAITING, MAX_WAITING_BYTES // padding)
    node.receive(ack(kit, 7, ping.request_id), to, 1.1)
    assert node.member(kit.id(2)).state is State.LEFT


@pytest.mark.parametrize(("hosts", "most"), [(1, MAX_STREAMS_PER_HOST), (100, MAX_STREAMS)])
def test_node_limits_how_many_tcp_pings_it_has_open_to_verify_senders(kit, node, say_left, hosts, most):
    def asked(number):
        host = 66 + number % hosts
        return repeated_by_tcp(node, say_left(wire.PING, kit.speaker(number), host, source=host))

    asks = [ask for number in range(10, 200) for ask in asked(number)]
    assert len(asks) == most
    assert all(ask.is_ping for ask in asks)
    node.answered(asks[0].token, ConnectionRefused(), 2.0)
    assert asked(200)


def test_node_learns_of_a_members_restart_from_a_tcp_ping_when_the_member_is_behind_a_proxy(kit, node, say_left):
    (ask,) = repeated_by_tcp(node, say_left(wire.SYNC, kit.speaker(3, generation=2000), 3))
    node.answered(ask.token, kit.node(3, generation=2000).serve(ask.payload, node.address, 1.5)[0], 1.6)
    assert (node.member(kit.id(3)).generation, node.member(kit.id(2)).state) == (2000, State.ALIVE)


def test_tcp_message_that_spoofs_the_receivers_id_is_not_verified_by_the_receivers_own_ack(kit, node, say_left):
    (ask,) = repeated_by_tcp(node, say_left(wire.PUSH, kit.speaker(1), 66))
    node.answered(ask.token, node.serve(ask.payload, node.address, 1.5)[0], 1.6)
    assert node.member(kit.id(2)).state is State.ALIVE


def push(rig, sender, claimed, source, size=0, **version):
    """Offers a request to the check. Returns a list that gets an item when the request is merged."""
    kit, merged = rig.kit, []
    message = PushRequest(0, kit.speaker(sender, **version), 0, MessageItems(address=kit.address(claimed)))
    rig.parts.stream_senders.merge_when_verified(message, kit.address(source), size, merged.append, 1.0)
    return merged


@pytest.mark.parametrize(
    ("sender", "claimed", "source", "pinged"),
    [
        pytest.param(2, 66, 2, [66], id="a member claims another host"),
        pytest.param(2, 2, 66, [], id="a living member without news comes from another host"),
        pytest.param(1, 1, 1, [], id="this node's id and address"),
        pytest.param(66, 1, 1, [], id="a stranger with this node's address"),
    ],
)
def test_node_pings_an_unverified_sender_only_if_the_ack_could_update_the_member_table(
    kit, sender, claimed, source, pinged
):
    rig = Rig(kit)
    assert (push(rig, sender, claimed, source), rig.receivers(Ping)) == ([], pinged)


def test_pings_to_dead_members_that_connect_from_another_host_are_limited_to_ten_a_second(kit):
    rig = Rig(kit)
    for number in range(10, 30):
        rig.hear_of(number, Rank.DEAD)
        push(rig, number, number, source=66)
    assert rig.receivers(Ping) == list(range(10, 20))


def test_tcp_messages_share_a_verification_ping_only_if_they_state_the_same_address(kit):
    rig = Rig(kit)
    requests = [push(rig, 7, host, host, size=wire.MAX_STREAM_BYTES) for host in (66, 7, 7)]
    assert rig.receivers(Ping) == [66, 7]
    assert rig.parts.stream_senders.on_ack(rig.ack(7, rig.sent(Ping)[-1].request_id), 1.5)
    assert requests == [[], [1.5], [1.5]]


def test_the_tcp_ping_that_verifies_a_sender_times_out_after_two_probe_intervals(kit):
    rig = Rig(kit, probe_interval=3.0)
    push(rig, 7, 7, 7)
    rig.parts.stream_senders.on_udp_timeout(rig.emitted(Wake)[-1].token, 1.5)
    assert [ask.within for ask in rig.emitted(Ask)] == [6.0]
