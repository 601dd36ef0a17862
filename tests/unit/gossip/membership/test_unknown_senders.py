"""Reported as memberlist#371. A datagram alone makes nobody a member, and no address gets more bytes than it sent."""

from __future__ import annotations

import pytest
from shoal.gossip import Node, Rank, Send, Vitals
from shoal.gossip.values.member import MemberStatus
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import items
from shoal.gossip.wire.messages import (
    ANY_NODE_ID,
    Ack,
    GossipMessage,
    MemberRow,
    MessageFlag,
    MessageItems,
    Ping,
    PingRequest,
    SyncPosition,
    TableSummary,
)

from ..rig import Rig

VICTIM = ("192.0.2.1", 53)
NOTHING = TableSummary(0, bytes(8), 0, 0, 0)


@pytest.fixture
def node(kit) -> Node:
    node = kit.node(1)
    node.meets_unknown_senders = True
    return node


def ping(kit, sender: int, target: bytes = ANY_NODE_ID, *tail: bytes) -> bytes:
    body = (
        wire.pack_probe_header(wire.PING, 5, kit.speaker(sender), 0, NOTHING),
        wire.pack_ping_target(target, 1000, 0, 0),
        *tail,
    )
    return kit.frames.wrap(b"".join(body))


def ack(kit, sender: int, request: int, *tail: bytes) -> bytes:
    header = wire.pack_probe_header(wire.ACK, request, kit.speaker(sender), 0, NOTHING)
    return kit.frames.wrap(b"".join((header, *tail)))


def much(kit) -> bytes:
    return kit.gossip(9, *(items.pack_row(kit.row(number)) for number in range(30, 45)))


STRANGE = {
    "ping": lambda kit, row: ping(kit, 9),
    "ping with news": lambda kit, row: ping(kit, 9, kit.id(1), row, items.pack_padding(300)),
    "ping of another": lambda kit, row: ping(kit, 9, kit.id(77)),
    "gossip": lambda kit, row: kit.gossip(9, row),
    "much gossip": lambda kit, row: much(kit),
    "ack of nothing": lambda kit, row: ack(kit, 9, 12345, row),
    "not me of nothing": lambda kit, row: kit.frames.wrap(wire.pack_message(wire.NOT_ME, kit.speaker(9), (row,), 1)),
    "nack": lambda kit, row: kit.frames.wrap(wire.pack_message(wire.NACK, kit.speaker(9), (row,), 7)),
    "page": lambda kit, row: kit.frames.wrap(
        wire.pack_message(
            wire.PAGE,
            kit.speaker(9),
            (items.pack_position(SyncPosition()), items.pack_bucket_hashes([0] * 64), row, items.pack_padding(700)),
            7,
        )
    ),
}


@pytest.mark.parametrize("kind", STRANGE)
def test_an_unknown_senders_datagram_adds_no_member_and_is_not_amplified(kit, node, kind):
    data = STRANGE[kind](kit, items.pack_row(kit.row(30)))
    sent = [e for e in node.receive(data, VICTIM, 1.0) if isinstance(e, Send)]
    assert len(node._core.table) == 1
    assert all(effect.to == VICTIM for effect in sent)
    assert sum(len(effect.data) for effect in sent) <= len(data)


def test_a_ping_of_an_unknown_sender_is_answered(kit, node):
    ((answer, to),) = kit.opened(node.receive(ping(kit, 9), VICTIM, 1.0))
    assert isinstance(answer, Ack)
    assert (answer.request_id, to) == (5, VICTIM)


@pytest.mark.parametrize("view", [(1000, Rank.LEFT, 0), (1001, Rank.ALIVE, 0), (1000, Rank.SUSPECT, 1 << 31)])
def test_unknown_sender_cannot_raise_a_nodes_restart_counter_before_acking_a_ping(kit, node, view):
    data = kit.frames.wrap(
        wire.pack_probe_header(wire.PING, 5, kit.speaker(9), 0, NOTHING) + wire.pack_ping_target(kit.id(1), *view)
    )
    ((asked, _),) = kit.opened(node.receive(data, kit.address(9), 1.0))
    assert node.me.generation == 1000
    node.receive(ack(kit, 9, asked.request_id), kit.address(9), 1.1)
    node.receive(data, kit.address(9), 2.0)
    assert node.me.generation > 1000


def test_a_suspicion_from_an_unknown_sender_is_not_refuted(kit, node):
    """A refutation goes to all members, and worsens the local health."""
    data = wire.pack_probe_header(wire.PING, 5, kit.speaker(9), 0, NOTHING) + wire.pack_ping_target(
        kit.id(1), 1000, Rank.SUSPECT, 0
    )
    node.receive(kit.frames.wrap(data), VICTIM, 1.0)
    assert (node.me.incarnation, node.health) == (0, 0)


def test_acks_from_many_ids_to_one_ping_admit_only_one_member(kit, node):
    ((asked, to),) = kit.opened(node.receive(much(kit), kit.address(9), 1.0), Ping)
    for sender in range(9, 20):
        node.receive(ack(kit, sender, asked.request_id), to, 1.1)
    assert node.alive == 2


def test_an_unknown_sender_becomes_a_member_when_it_proves_its_address(kit, node):
    ((asked, to),) = kit.opened(node.receive(much(kit), kit.address(9), 1.0), Ping)
    assert to == kit.address(9)
    node.receive(ack(kit, 9, asked.request_id), kit.address(9), 1.1)
    assert node.member(kit.id(9)).address == kit.address(9)
    node.receive(kit.gossip(9, items.pack_row(kit.row(30))), kit.address(9), 1.2)
    assert node.member(kit.id(30)) is not None


def test_node_admits_a_sender_at_the_pinged_address_even_if_the_ack_comes_from_another_address(kit, node):
    """A machine with several addresses may answer from another one than the one that was asked."""
    ((asked, _),) = kit.opened(node.receive(much(kit), kit.address(9), 1.0), Ping)
    node.receive(ack(kit, 9, asked.request_id), VICTIM, 1.1)
    assert node.member(kit.id(9)).address == kit.address(9)


def test_an_ack_with_a_wrong_request_id_admits_no_member(kit, node):
    ((asked, _),) = kit.opened(node.receive(much(kit), kit.address(9), 1.0), Ping)
    node.receive(ack(kit, 9, asked.request_id + 1), kit.address(9), 1.1)
    assert node.alive == 1


def test_seeds_advertised_address_replaces_the_address_at_which_it_was_first_pinged(kit, node):
    node.join(0.0)
    node._parts.joiner.mark_joined()
    node._parts.seed_search.resolve_seeds()
    ((asked, to),) = kit.opened(node.resolved([kit.address(50)], 1.0), Ping)
    assert to == kit.address(50)
    node.receive(ack(kit, 9, asked.request_id), kit.address(9), 1.1)
    assert node.member(kit.id(9)).address == kit.address(50)
    # The node learns of the wrong address and corrects it.
    node.receive(kit.gossip(9, items.pack_row(kit.row(9, incarnation=1)), incarnation=1), kit.address(9), 2.0)
    assert node.member(kit.id(9)).address == kit.address(9)


def test_duplicate_id_check_ends_when_a_different_node_answers_the_ping(kit, node):
    node.meet(kit.speaker(2), kit.address(2))
    status = MemberStatus(kit.id(1), 1000, 3, Rank.ALIVE, kit.address(9))
    effects = node.receive(kit.gossip(2, items.pack_row(MemberRow(status))), kit.address(2), 1.0)
    ((check, _),) = [(message, to) for message, to in kit.opened(effects, Ping) if to == kit.address(9)]
    assert node._core.is_checking_identity
    other = wire.pack_message(wire.NOT_ME, kit.speaker(9), request_id=check.request_id)
    node.receive(kit.frames.wrap(other), kit.address(9), 1.1)
    assert not node._core.is_checking_identity
    assert (node.me.incarnation, node.alive) == (4, 2)


def test_node_admits_a_new_peer_that_answers_at_a_former_members_address(kit, node):
    node.meet(kit.speaker(2), kit.address(2))
    node._parts.prober.ping_dead_member(node._core.table.get(kit.id(2)), 1.0)
    ((asked, _),) = kit.opened(node._core.take_effects(), Ping)
    other = wire.pack_message(wire.NOT_ME, kit.speaker(9), request_id=asked.request_id)
    node.receive(kit.frames.wrap(other), kit.address(2), 1.1)
    assert node.member(kit.id(9)).address == kit.address(2)


def test_at_most_50_unknown_senders_a_second_are_pinged(kit, node):
    sources = [(f"192.0.2.{number % 250 + 1}", number + 1) for number in range(2000)]
    sent = [e for source in sources for e in node.receive(much(kit), source, 1.0)]
    assert 0 < len(sent) <= 50


def test_node_ignores_a_members_restart_until_the_members_new_address_arrives(kit, node):
    """A member restarted at another address. Its first message comes over a stream and does not contain the address."""
    node.meet(kit.speaker(2), kit.address(2))
    reborn, source = kit.speaker(2, generation=2000), ("10.0.0.77", 40_000)
    header = wire.pack_probe_header(wire.PING, 0, reborn, 0, NOTHING)
    node.serve(kit.frames.wrap(header + wire.pack_ping_target(ANY_NODE_ID, 0, 0, 0)), source, 1.0)
    assert node.member(kit.id(2)).generation == 1000
    moved = MemberStatus(kit.id(2), 2000, 0, Rank.ALIVE, kit.address(77))
    node.receive(kit.gossip(2, items.pack_row(MemberRow(moved)), generation=2000), kit.address(77), 1.1)
    assert (node.member(kit.id(2)).generation, node.member(kit.id(2)).address) == (2000, kit.address(77))


def test_a_reply_over_tcp_carries_the_address_of_its_sender(kit, node):
    reply, _ = node.serve(ping(kit, 2), kit.address(2), 0.0)
    assert wire.decode_message(kit.frames.unwrap(reply)).items.address == kit.address(1)


@pytest.mark.parametrize("source", [("10.0.0.2", 0), ("0.0.0.0", 7931), ("::", 7931)])
def test_an_invalid_source_address_does_not_replace_a_members_address(kit, source):
    """Other nodes would refuse each message with that row, including the reply to a join."""
    node = kit.node(1)
    node.meet(kit.speaker(2), kit.address(2))
    node.receive(kit.gossip(2, incarnation=1), source, 1.0)
    assert kit.opened(node.publish(1, b"record", 1.0))
    assert node.member(kit.id(2)).address == kit.address(2)


@pytest.mark.parametrize("padding", [0, 20, 60, 100, 150, 400])
def test_replies_to_an_unknown_senders_sync_request_total_no_more_bytes_than_the_request(kit, node, padding):
    body = (items.pack_position(SyncPosition()), items.pack_bucket_hashes([0] * 64), items.pack_padding(padding))
    request = kit.frames.wrap(wire.pack_message(wire.PAGE, kit.speaker(9), body, request_id=7))
    sent = [effect.data for effect in node.receive(request, VICTIM, 1.0) if isinstance(effect, Send)]
    assert 0 < sum(map(len, sent)) <= len(request)


@pytest.mark.parametrize(
    ("sender", "source", "claimed", "believed"),
    [
        pytest.param(7, 60, 61, 50, id="a stranger proves only the pinged address"),
        pytest.param(7, 50, 61, 61, id="a stranger answers from there, and names its own"),
        pytest.param(2, 60, 61, 61, id="a member names its own"),
    ],
)
def test_node_trusts_the_address_in_an_ack_only_from_a_member_or_the_pinged_address(
    kit, sender, source, claimed, believed
):
    rig = Rig(kit)
    senders = rig.parts.unknown_senders
    answer = rig.ack(sender, senders.ping_address(kit.address(50), 1.0), address=kit.address(claimed))
    assert senders.sender_address(answer, kit.address(source)) == kit.address(believed)


def test_node_does_not_infer_a_senders_address_from_indirect_ping_messages(kit):
    rig = Rig(kit)
    request = PingRequest(1, kit.speaker(2), kit.id(3), 1000, kit.address(3), 400, MessageItems(address=kit.address(3)))
    for message in (request, rig.ack(2)._replace(flags=MessageFlag.RELAYED)):
        assert rig.parts.unknown_senders.sender_address(message, kit.address(4)) is None


def test_gossip_that_reuses_the_request_id_of_a_ping_does_not_verify_the_sender(kit):
    senders = Rig(kit).parts.unknown_senders
    assert not senders.is_trusted_sender(
        GossipMessage(senders.ping_address(kit.address(7), 1.0), kit.speaker(7), 0, MessageItems())
    )


def test_ping_to_an_unknown_sender_stays_within_its_byte_limit_behind_nat(kit):
    rig = Rig(kit)
    rig.node.set_vitals(Vitals(), 0.0)
    rig.core.record_observed_address(kit.address(66))
    needed = wire.PING_BYTES + len(rig.core.own_address_item())
    for free_bytes in (needed - 1, needed):
        rig.parts.unknown_senders.ping_to_verify(kit.address(7), free_bytes, 1.0)
    assert [len(each.data) - kit.frames.overhead for each in rig.emitted(Send)] == [needed]
