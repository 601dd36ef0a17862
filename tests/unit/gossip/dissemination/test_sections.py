from __future__ import annotations

import pytest
from shoal.gossip import Ask, Changed, ChangeKind, ConnectionRefused, Node, Rank, SectionKind, SectionTooLarge, Wake
from shoal.gossip.dissemination.broadcast import MAX_GOSSIPED_SECTION_BYTES
from shoal.gossip.values.effects import Purpose
from shoal.gossip.values.member import MAX_SECTION_BYTES, Section
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import item_parser, items
from shoal.gossip.wire.messages import GossipMessage, PullReply, SectionVersion, WantedSection

RECORD = SectionKind.RECORD


def section(payload: bytes, version: int = 1, generation: int = 1000) -> Section:
    return Section(generation, version, items.section_digest(payload), payload)


def head(held: Section) -> SectionVersion:
    return SectionVersion(RECORD, held.version, held.digest)


@pytest.fixture
def node(kit, told) -> Node:
    node = kit.node(1)
    for number in (2, 3, 9):
        told(node, kit.row(number))
    return node


def test_node_gossips_newly_published_metadata_at_once(kit, node):
    effects = node.publish(RECORD, b"labels", 1.0)
    assert Changed(kit.id(1), ChangeKind.SECTION, RECORD) in effects
    for message, _ in kit.opened(effects, GossipMessage):
        assert message.items.rows[0].section_versions == (head(section(b"labels")),)
        assert message.items.sections[0].section == section(b"labels")
    assert node.me.sections[RECORD].payload == b"labels"
    assert node.publish(RECORD, b"labels", 2.0) == []
    node.publish(RECORD, b"other", 3.0)
    assert node.me.sections[RECORD].version == 2


@pytest.mark.parametrize("size", [0, 1, MAX_GOSSIPED_SECTION_BYTES, MAX_GOSSIPED_SECTION_BYTES + 1, MAX_SECTION_BYTES])
def test_gossip_queue_drains_after_publishing_metadata_of_any_allowed_size(node, size):
    node.publish(RECORD, bytes(size), 1.0)
    for number in range(40):
        node._parts.broadcaster.gossip_now(2.0 + number, 3)
    assert len(node._parts.broadcaster) == 0


def test_publishing_metadata_over_the_size_limit_raises_and_stores_nothing(node):
    with pytest.raises(SectionTooLarge, match="16385"):
        node.publish(RECORD, bytes(MAX_SECTION_BYTES + 1), 1.0)
    assert RECORD not in node.me.sections


def arrive(kit, node, held: Section, number: int = 2, now: float = 1.0):
    return node.receive(kit.gossip(9, items.pack_section(kit.id(number), RECORD, held)), kit.address(9), now)


def test_node_keeps_the_newer_of_two_versions_of_a_members_metadata(kit, node):
    assert Changed(kit.id(2), ChangeKind.SECTION, RECORD) in arrive(kit, node, section(b"new", 2))
    assert (kit.id(2), RECORD) in node._parts.broadcaster.sections
    assert arrive(kit, node, section(b"old", 1)) == []
    assert node.member(kit.id(2)).sections[RECORD].payload == b"new"


def test_node_ignores_metadata_from_an_unknown_run_of_a_member(kit, node):
    assert arrive(kit, node, section(b"new", generation=2000)) == []
    assert not node.member(kit.id(2)).sections


def test_node_stores_member_metadata_of_an_unknown_kind(kit, node):
    data = items.pack_section(kit.id(2), 12, section(b"future"))
    node.receive(kit.gossip(9, data), kit.address(9), 1.0)
    assert node.member(kit.id(2)).sections[12].payload == b"future"


def test_node_lists_a_members_metadata_version_even_if_only_the_payload_arrived(kit, node):
    """So its owner hears of a forged one. It once stayed in the views of those that the forger told."""
    lie = section(b"cordoned", 3)
    node.receive(kit.gossip(9, items.pack_section(kit.id(2), 2, lie)), kit.address(9), 1.0)
    (row,) = item_parser.parse_items(node._core.table.packed_row(node._core.table.get(kit.id(2))), 0).rows
    assert row.section_versions == (SectionVersion(2, 3, lie.digest),)
    old = section(b"of an earlier run", 9)._replace(generation=999)
    node.receive(kit.gossip(9, items.pack_section(kit.id(2), 3, old)), kit.address(9), 1.0)
    assert node._core.table.get(kit.id(2)).row.section_versions == (SectionVersion(2, 3, lie.digest),)


def pull_timers(effects):
    return [(e.token, e.after) for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.PULL]


def test_fetching_hundreds_of_missing_metadata_entries_needs_only_a_few_timers(kit, node):
    """One timer for each, which looked at all of them, took an agent 20 s after a push of 7 KB."""
    section_versions = tuple(SectionVersion(kind, 1, bytes([kind]) * 8) for kind in range(1, 16))
    rows = [items.pack_row(kit.row(number, section_versions=section_versions)) for number in range(20, 60)]
    timers = pull_timers(node.receive(kit.gossip(9, *rows), kit.address(9), 1.0))
    assert len(timers) <= 10, "each is earlier than the one before"
    assert len(node._parts.sections._wanted) == 40 * 15
    looks, now = 0, 1.0
    while timers and now < 3.0:
        looks, now = looks + 1, now + timers[-1][1]
        timers = pull_timers(node.wake(timers[-1][0], now))
    assert looks <= 40


def test_node_fetches_missing_metadata_from_another_member_if_the_first_fetch_fails(kit, node, told):
    wanted = section(b"payload", 4)
    ((token, wait),) = pull_timers(told(node, kit.row(2, section_versions=(head(wanted),)), sender=9, now=1.0))
    assert 0.4 <= wait <= 0.8 + 0.1
    assert [e for e in node.wake(token, 1.0) if isinstance(e, Ask)] == []
    (ask,) = [e for e in node.wake(token, 1.0 + wait) if isinstance(e, Ask)]
    assert ask.to == kit.address(9)
    assert wire.decode_message(kit.frames.unwrap(ask.payload)).items.wants == (
        WantedSection(kit.id(2), 1000, RECORD, 4),
    )
    asked = [ask.to]
    for number in range(2):
        now = 10.0 * (number + 1)
        ((token, wait), *_) = pull_timers(node.answered(ask.token, ConnectionRefused(), now))
        (ask,) = [e for e in node.wake(token, now + wait) if isinstance(e, Ask)]
        asked.append(ask.to)
    assert asked[2] == kit.address(2)
    reply = wire.pack_message(wire.PULLED, kit.speaker(2), (items.pack_section(kit.id(2), RECORD, wanted),))
    effects = node.answered(ask.token, kit.frames.wrap(reply), 40.0)
    assert Changed(kit.id(2), ChangeKind.SECTION, RECORD) in effects


def test_updates_of_other_metadata_do_not_postpone_fetching_missing_metadata(kit, node, told):
    """For a node that changes often, a restarted wait would delay the missing section again and again."""
    wanted = section(b"payload", 4)
    ((token, wait),) = pull_timers(told(node, kit.row(2, section_versions=(head(wanted),)), now=1.0))
    for version in range(1, 8):
        section_versions = (head(wanted), SectionVersion(SectionKind.HISTORY, version, bytes(8)))
        told(node, kit.row(2, section_versions=section_versions), now=1.0 + version * wait / 8)
    (ask,) = [e for e in node.wake(token, 1.0 + wait) if isinstance(e, Ask)]
    assert WantedSection(kit.id(2), 1000, RECORD, 4) in wire.decode_message(kit.frames.unwrap(ask.payload)).items.wants


def test_node_cancels_a_planned_fetch_when_the_metadata_arrives_by_gossip(kit, node, told):
    wanted = section(b"payload", 4)
    ((token, wait),) = pull_timers(told(node, kit.row(2, section_versions=(head(wanted),)), now=1.0))
    arrive(kit, node, wanted)
    assert [e for e in node.wake(token, 1.0 + wait) if isinstance(e, Ask)] == []


def test_node_does_not_refetch_unchanged_metadata_after_a_member_restarts(kit, node, told):
    told(node, kit.row(2, section_versions=(head(section(b"same")),)))
    arrive(kit, node, section(b"same"))
    again = section(b"same", 1, generation=2000)
    effects = told(node, kit.row(2, generation=2000, section_versions=(head(again),)))
    assert pull_timers(effects) == []
    assert node.member(kit.id(2)).sections[RECORD] == again


@pytest.mark.parametrize("whole", [False, True], ids=["named by the row", "on its way"])
def test_unchanged_metadata_emits_a_change_event_again_after_a_member_restarts(kit, node, told, whole):
    """Before that, the new run may be known only by a ping, and the sections of the run before no longer count."""
    arrive(kit, node, section(b"same"))
    again = section(b"same", 1, generation=2000)
    told(node, kit.row(2, generation=2000))
    effects = (
        arrive(kit, node, again) if whole else told(node, kit.row(2, generation=2000, section_versions=(head(again),)))
    )
    assert Changed(kit.id(2), ChangeKind.SECTION, RECORD, again=True) in effects
    assert node.member(kit.id(2)).sections[RECORD] == again


def test_node_stores_a_dead_members_metadata_without_emitting_a_change_event(kit, node, told):
    told(node, kit.row(5, Rank.DEAD))
    assert not [e for e in arrive(kit, node, section(b"labels"), 5) if isinstance(e, Changed)]
    effects = told(node, kit.row(5, incarnation=1))
    assert Changed(kit.id(5), ChangeKind.JOINED) in effects
    assert node.member(kit.id(5)).sections[RECORD].payload == b"labels"


def test_node_refetches_the_metadata_of_a_member_that_returns_after_a_day(kit, node, told):
    held = section(b"labels")
    told(node, kit.row(2, section_versions=(head(held),)))
    arrive(kit, node, held)
    dead = kit.row(2, Rank.DEAD, section_versions=(head(held),))
    for timer in [e.token for e in told(node, dead, now=1.0) if isinstance(e, Wake)]:
        node.wake(timer, 90.0)
    told(node, dead, now=90.0, age=24 * 3600)
    assert node._core.table.get(kit.id(2)).is_reaped
    assert pull_timers(told(node, kit.row(2, incarnation=1, section_versions=(head(held),)), now=91.0))


def test_node_serves_at_most_32_metadata_requests_a_second(kit, node):
    node.publish(RECORD, b"labels", 1.0)
    wants = (
        items.pack_wanted_section(WantedSection(kit.id(1), 1000, RECORD, 1)),
        items.pack_wanted_section(WantedSection(kit.id(50), 1000, RECORD, 1)),
    )
    request = kit.frames.wrap(wire.pack_message(wire.PULL, kit.speaker(2), wants))
    replies = [wire.decode_message(kit.frames.unwrap(node.serve(request, kit.address(2), 2.0)[0])) for _ in range(33)]
    assert [item.section for item in replies[0].items.sections] == [section(b"labels")]
    assert [isinstance(reply, PullReply) for reply in replies] == [True] * 32 + [False]
    assert wire.decode_message(kit.frames.unwrap(node.serve(request, kit.address(2), 3.1)[0])).items.sections
