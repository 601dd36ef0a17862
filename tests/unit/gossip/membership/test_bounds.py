"""Limits on the number of new ids and the length of messages from one member. Normal use never reaches them."""

from __future__ import annotations

import pytest
from shoal.gossip import Ask, Changed, ChangeKind, Note, Rank, SectionKind, Settings, Wake
from shoal.gossip.membership import merge_backlog
from shoal.gossip.state.rate_limits import (
    NEW_IDS_PER_SECOND,
    NEW_IDS_PER_SENDER_SECOND,
    SECTION_BYTES_PER_MEMBER,
    NewMemberLimits,
    UpdateOrigin,
)
from shoal.gossip.values.effects import Purpose
from shoal.gossip.values.errors import WireError
from shoal.gossip.values.member import MemberStatus
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import item_parser, items
from shoal.gossip.wire.messages import MemberRow, Ping, SectionVersion

from ..rig import Rig


def rows(count, *, start=0, rank=Rank.ALIVE):
    claims = (
        MemberStatus((start + n).to_bytes(16, "little"), 5, 0, rank, ("10.9.0.1", 1 + n % 60000))
        for n in range(1, count + 1)
    )
    return [items.pack_row(MemberRow(status)) for status in claims]


def push(kit, packed, sender=9):
    return kit.frames.wrap(
        wire.pack_message(wire.PUSH, kit.speaker(sender), [*packed, items.pack_address(kit.address(sender))])
    )


def run_timers(node, effects, now):
    """Fires the timers of the backlog until it is empty. Returns all effects and the number of turns."""
    turns, told = 0, list(effects)
    queue = [e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.BACKLOG]
    while queue:
        turns += 1
        more = node.wake(queue.pop().token, now)
        told += more
        queue += [e for e in more if isinstance(e, Wake) and e.token.purpose is Purpose.BACKLOG]
    return told, turns


def noted(effects):
    return [effect.fields for effect in effects if isinstance(effect, Note) and effect.event == "members.refused"]


def test_a_push_of_20000_forged_members_is_rate_limited_and_logged_once(kit, told):
    node = kit.node(1)
    told(node, kit.row(2))
    _, effects = node.serve(push(kit, rows(20_000)), kit.address(9), 5.0)
    effects, turns = run_timers(node, effects, 5.0)
    assert turns > 20
    assert len(node._core.table) == 3 + NEW_IDS_PER_SENDER_SECOND
    (fields,) = noted(effects)
    assert fields["sender"] == kit.id(9).hex()
    _, effects = node.serve(push(kit, rows(20_000, start=10**6)), kit.address(9), 7.0)
    assert noted(run_timers(node, effects, 7.0)[0]) == []
    assert sum(n for what, n in node.counters.items() if what.startswith("new ids refused")) > 39_000


@pytest.mark.parametrize("subject", [1, 2])
def test_node_survives_gossip_that_announces_256_kinds_of_metadata(kit, told, subject):
    """Two rows with 15 kinds each were once merged into one that could not be packed, and all agents stopped."""
    node = kit.node(1)
    told(node, kit.row(2))
    for first in range(0, 256, 15):
        section_versions = tuple(SectionVersion(kind, 7, bytes(8)) for kind in range(first, min(first + 15, 256)))
        told(node, kit.row(subject, section_versions=section_versions), now=1.0 + first)
    entry = node._core.table.get(kit.id(subject))
    assert item_parser.parse_items(node._core.table.packed_row(entry), 0).rows == (entry.row,)


def test_metadata_flood_from_fake_members_does_not_block_a_real_members_metadata(kit, told):
    """Without the limit, one member made every node store 12 MB a second."""
    node = kit.node(1, Settings.lan(max_members=50))
    for number in (2, *range(10, 50)):
        told(node, kit.row(number))
    node._core.record_reached_address(kit.id(2), kit.address(2))
    noted = []
    for number in range(10, 50):
        for kind in range(1, 16):
            payload = bytes([number, kind]) * 8000
            item = items.pack_section(kit.id(number), kind, kit.section(payload))
            noted += node.receive(kit.gossip(9, item), kit.address(9), 5.0)
    held = sum(len(section.payload) for entry in node._core.table for section in entry.sections.values())
    assert SECTION_BYTES_PER_MEMBER * 50 - 16_000 <= held <= SECTION_BYTES_PER_MEMBER * 50
    (fields,) = (effect.fields for effect in noted if isinstance(effect, Note))
    assert "too many bytes of sections" in fields["reasons"]
    news = items.pack_section(kit.id(2), SectionKind.RECORD, kit.section(b"n" * 16_000))
    node.receive(kit.gossip(9, news), kit.address(9), 6.0)
    assert node.member(kit.id(2)).sections[SectionKind.RECORD].payload == b"n" * 16_000


def test_new_members_are_rate_limited_across_all_senders():
    newcomers = NewMemberLimits(10**6)
    taken = [newcomers.reason_to_refuse_id(10, bytes([sender]) * 16, 1.0) for sender in range(100) for _ in range(60)]
    assert taken.count(None) == NEW_IDS_PER_SECOND
    assert newcomers.reason_to_refuse_id(10, b"x" * 16, 2.0) is None


@pytest.mark.parametrize("origin", UpdateOrigin)
def test_a_full_table_accepts_no_new_member(origin):
    newcomers = NewMemberLimits(50)
    newcomers.origin = origin
    assert newcomers.reason_to_refuse_id(47, b"x" * 16, 1.0) is None
    assert newcomers.reason_to_refuse_id(48, b"x" * 16, 1.0) == "table full"
    assert newcomers.reason_to_refuse_id(49, b"x" * 16, 1.0, answered=True) is None
    assert newcomers.reason_to_refuse_id(50, b"x" * 16, 1.0, answered=True) == "table full"


def test_node_with_a_full_member_table_still_updates_known_members(kit, told):
    node = kit.node(1, Settings.lan(max_members=16))
    for number in range(20, 40):
        told(node, kit.row(number))
    assert len(node._core.table) == 16
    told(node, kit.row(20, Rank.LEFT))
    assert node.member(kit.id(20)).state.name == "LEFT"
    header = wire.pack_probe_header(wire.PING, 5, kit.speaker(77), 0, (0, bytes(8), 0, 0, 0))
    ping = kit.frames.wrap(header + wire.pack_ping_target(kit.id(1), 1000, Rank.ALIVE, 0) + items.pack_padding(200))
    assert kit.opened(node.receive(ping, kit.address(77), 5.0)), "a ping is answered"
    assert node.member(kit.id(77)) is None


def test_a_joiner_learns_5000_members_without_hitting_a_rate_limit(kit):
    """Transfers 5000 members by one sync, in slices. None is refused or spread again as news."""
    seed, joiner = kit.node(1), kit.node(2)
    seed._core.member_limits.origin = UpdateOrigin.JOIN
    for n in range(1, 5001):
        status = MemberStatus(n.to_bytes(16, "little"), 5, 0, Rank.ALIVE, ("10.9.0.1", n))
        seed._parts.member_updater.merge_row(MemberRow(status), kit.id(1), 0.5)
    seed._core.member_limits.origin = UpdateOrigin.GOSSIP
    seed.publish(SectionKind.RECORD, b"of the seed", 0.0)
    joiner.join(1.0)
    queue = [e for e in joiner.resolved([kit.address(1)], 1.0) if isinstance(e, Ask)]
    joined, asks, worst = 0, 0, 0
    while queue:
        ask = queue.pop(0)
        if ask.token.purpose is not Purpose.JOIN:
            continue
        asks += 1
        reply, proof = seed.serve(ask.payload, kit.address(2), 1.0)
        kit.answer_pings(proof, seed, joiner, 1.0)
        effects, turns = run_timers(joiner, joiner.answered(ask.token, reply, 1.0), 1.0)
        worst = max(worst, turns)
        joined += sum(1 for e in effects if isinstance(e, Changed) and e.what is ChangeKind.JOINED)
        queue += [e for e in effects if isinstance(e, Ask)]
        assert asks < 20
    assert joined == 5001
    assert worst > 10
    assert joiner.joined
    assert joiner._core.table.hash == seed._core.table.hash
    assert len(joiner._parts.broadcaster) == 1, "only its own row is news"


def test_node_refuses_large_messages_while_its_merge_queue_is_full(kit, told, monkeypatch):
    monkeypatch.setattr(merge_backlog, "MAX_WAITING_BYTES", 100_000)
    node = kit.node(1)
    told(node, kit.row(2))
    for turn in range(8):
        node.serve(push(kit, rows(1000)), kit.address(9), 5.0 + turn / 1000)
    assert node.counters["long messages refused"] == 6
    assert node._parts.merger.backlog._bytes <= 100_000


def test_node_discards_the_rest_of_a_large_message_after_a_malformed_chunk(kit, told):
    node = kit.node(1)
    told(node, kit.row(2))
    bad = items.pack_item(items.ROW, b"\0" * 20)
    frame = push(kit, [*rows(500), bad, *rows(500, start=500)])
    _, effects = node.serve(frame, kit.address(9), 5.0)
    _, turns = run_timers(node, effects, 5.0)
    assert turns == 2
    assert node._parts.merger.backlog._bytes == 0
    assert [what for what in node.counters if what.startswith("malformed")]


@pytest.mark.parametrize("kind", [wire.GOSSIP, wire.PULLED, wire.BUSY])
def test_decoder_rejects_an_ordinary_message_with_too_many_entries(kit, kind):
    wire.decode_message(wire.pack_message(kind, kit.speaker(2), rows(100)))
    with pytest.raises(WireError, match="items"):
        wire.decode_message(wire.pack_message(kind, kit.speaker(2), rows(item_parser.MAX_ITEMS + 1)))


def test_decoder_rejects_a_member_table_push_with_too_many_entries(kit):
    with pytest.raises(WireError, match="items"):
        wire.decode_message(
            wire.pack_message(wire.PUSH, kit.speaker(2), [b"\x63\0\0"] * (item_parser.MAX_STREAM_ITEMS + 1))
        )


def test_decoder_splits_a_large_message_into_chunks_without_losing_a_member(kit):
    packed = rows(2000)
    message = wire.decode_message(
        wire.pack_message(wire.PUSH, kit.speaker(2), [items.pack_address(("10.0.0.2", 1)), *packed])
    )
    assert message.items.address == ("10.0.0.2", 1)
    assert b"".join(message.items.unparsed_slices) == b"".join(packed)
    assert max(map(len, message.items.unparsed_slices)) <= item_parser.SLICE_BYTES
    assert sum(len(item_parser.parse_items(piece, 0).rows) for piece in message.items.unparsed_slices) == 2000


@pytest.mark.parametrize(("invented", "unreachable"), [(5, True), (100, False)])
def test_missing_pings_do_not_mark_a_node_unreachable_during_a_flood_of_fake_members(kit, told, invented, unreachable):
    node = kit.node(1)
    for number in range(20, 20 + invented):
        told(node, kit.row(number))
    for second in range(30):
        node._parts.reachability.check_for_missing_pings(second)
    assert node.unreachable is unreachable


def test_a_nearly_full_member_table_admits_only_nodes_that_answer_a_ping(kit):
    rig = Rig(kit, range(2, 20), max_members=20)
    rig.hear_of(28, Rank.DEAD)
    rig.add_without_address(29)
    for number in range(30, 50):
        rig.hear_of(number)
    assert (rig.receivers(Ping), rig.node.alive) == (list(range(30, 40)), 19), "ten pings a second"
    rig.clear()
    rig.hear_from(30, 0.1)
    rig.hear_of(50, now=5.0)
    assert (rig.receivers(Ping), rig.node.alive) == ([], 20)


def test_a_new_member_rejected_by_the_rate_limit_is_not_pinged(kit):
    rig = Rig(kit)
    for number in range(10, 70):
        rig.hear_of(number)
    assert (rig.entry(69), rig.sent()) == (None, [])
