"""After a pause, a node accuses nobody until a sync. After an hour, it also spreads no rows about others until then."""

from __future__ import annotations

import pytest
from shoal.gossip import Ask, Changed, ChangeKind, Node, Note, Rank, Send, State, Wake
from shoal.gossip.values.effects import Purpose, TimedOut
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import items
from shoal.gossip.wire.messages import MessageFlag, Ping

HOUR = 3600.0


@pytest.fixture
def node(kit, told) -> Node:
    node = kit.node(1)
    for number in (2, 3, 4):
        told(node, kit.row(number), sender=number)
    return node


def asks(effects):
    return [e for e in effects if isinstance(e, Ask)]


def sync(kit, node: Node, effects, now: float):
    """Returns the request of the sync that these effects start."""
    (wake,) = [e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.SYNC]
    (ask,) = asks(node.wake(wake.token, now))
    return ask


def reply(kit, sender: int, hashes, *rows, flags: int = 0) -> bytes:
    body = [items.pack_bucket_hashes(hashes), *(items.pack_row(row) for row in rows)]
    return kit.frames.wrap(wire.pack_message(wire.SYNCED, kit.speaker(sender), body, flags=flags))


def test_node_suspects_nobody_after_a_pause_until_a_sync_completes(kit, node):
    ask = sync(kit, node, node.lagged(5.0, 10.0), 10.0)
    assert node._core.no_accusations_until > 10.0
    node.answered(ask.token, reply(kit, 2, node._core.table.bucket_hashes), 10.1)
    assert node._core.no_accusations_until < 10.1


def test_node_resumes_failure_detection_one_sync_interval_after_a_pause_even_without_a_sync(kit, node):
    node.lagged(5.0, 10.0)
    assert node._core.no_accusations_until == 10.0 + node.settings.sync_interval


def test_a_failed_sync_after_a_pause_is_retried(kit, node):
    ask = sync(kit, node, node.lagged(5.0, 10.0), 10.0)
    node.answered(ask.token, b"junk", 11.0)
    effects = node.wake(_probe(), 12.0)
    assert sync(kit, node, effects, 12.0)


def _probe():
    from shoal.gossip import Token

    return Token(Purpose.PROBE)


def test_a_pause_of_less_than_an_hour_does_not_make_the_table_stale(kit, node):
    node.lagged(HOUR - 1, 4000.0)
    assert not node._core.is_stale


def test_node_spreads_only_its_own_status_after_a_pause_of_an_hour(kit, told, node):
    effects = node.resumed(HOUR, 10.0)
    assert node._core.is_stale
    assert any(isinstance(e, Note) and e.event == "members.stale" for e in effects)
    told(node, kit.row(5), sender=2, now=10.0)
    assert len(node._parts.broadcaster) == 0
    node.publish(1, b"record", 10.0)
    assert set(node._parts.broadcaster.rows._level_of) == {kit.id(1)}
    request = kit.frames.wrap(wire.pack_message(wire.SYNC, kit.speaker(2), (items.pack_bucket_hashes([0] * 64),)))
    frame, _ = node.serve(request, kit.address(2), 10.0)
    answer = wire.decode_message(kit.frames.unwrap(frame))
    assert answer.flags & MessageFlag.STALE
    assert [row.status.node_id for row in answer.items.rows] == [kit.id(1)]


def test_node_drops_members_that_no_peer_confirms_after_a_long_pause(kit, told, node):
    told(node, kit.row(6), sender=6)
    told(node, kit.row(7), sender=7)
    ask = sync(kit, node, node.resumed(HOUR, 10.0), 10.0)
    told(node, kit.row(4), sender=4, now=10.5)
    equal = list(node._core.table.bucket_hashes)
    for number in (2, 3, 6):
        equal[number] ^= 1
    effects = node.answered(ask.token, reply(kit, 2, equal, kit.row(3)), 11.0)
    assert not node._core.is_stale
    # Node 2 sent the reply, 3 is in it, 4 was heard directly, 7 is in a bucket with equal hashes. Nothing confirms 6.
    assert {m.node_id for m in node.members()} == {kit.id(number) for number in (1, 2, 3, 4, 7)}
    assert Changed(kit.id(6), ChangeKind.FORGOTTEN) in effects
    assert kit.id(6) not in node._core.table.living


def test_member_table_stays_stale_after_a_sync_with_another_stale_node(kit, node):
    ask = sync(kit, node, node.resumed(HOUR, 10.0), 10.0)
    node.answered(ask.token, reply(kit, 2, node._core.table.bucket_hashes, flags=MessageFlag.STALE), 11.0)
    assert node._core.is_stale
    assert node._core.no_accusations_until < 11.0


def test_node_trusts_its_stale_member_table_again_after_one_sync_interval(kit, node):
    node.resumed(HOUR, 10.0)
    now = 10.0
    while node._core.is_stale:
        now += 1.0
        node.receive(kit.gossip(2), kit.address(2), now)
        node.wake(_probe(), now)
        assert now < 60.0
    assert now >= 10.0 + node.settings.sync_interval
    assert node.alive == 4


def test_an_hour_without_any_packet_makes_the_table_stale(kit, node):
    node.receive(kit.gossip(2), kit.address(2), 1.0)
    node.wake(_probe(), 1.0 + HOUR - 1)
    assert not node._core.is_stale
    node.wake(_probe(), 1.0 + HOUR)
    assert node._core.is_stale
    effects = node.wake(_probe(), 1.0 + HOUR + 1)
    assert all(m.sender.node_id == kit.id(1) for m, _ in kit.opened(effects, Ping))


def test_node_with_a_stale_member_table_still_answers_pings(kit, node):
    node.resumed(HOUR, 10.0)
    assert node.member(kit.id(3)).state is State.ALIVE
    header = wire.pack_probe_header(wire.PING, 5, kit.speaker(2), 0, (0, bytes(8), 0, 0, 0))
    ping = kit.frames.wrap(header + wire.pack_ping_target(kit.id(1), 1000, Rank.ALIVE, 0))
    assert any(isinstance(e, Send) for e in node.receive(ping, kit.address(2), 11.0))


def test_rejoin_over_udp_keeps_the_members_that_the_seed_also_knows(kit, told, node):
    seed = kit.node(2)
    for number in (1, 3):
        told(seed, kit.row(number), sender=number)
    node.resumed(HOUR, 10.0)
    (ask,) = asks(node.resolved([seed.address], 10.0))
    effects = node.answered(ask.token, TimedOut(), 15.0)
    for _ in range(5):
        effects = kit.answer_pings(effects, node, seed, 15.0)
        timers = [e.token for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.PAGE]
        effects = [effect for token in timers for effect in node.wake(token, 15.0)]
    assert node.joined
    assert not node._core.is_stale
    # The seed does not send the row of 3, because both nodes have it. Nothing confirms 4.
    assert {m.node_id for m in node.members()} == {kit.id(number) for number in (1, 2, 3)}
