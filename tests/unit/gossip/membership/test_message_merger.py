"""What a node takes from a message, what counts as news, and whom it must correct."""

import pytest
from shoal.gossip import Rank, SectionKind, State, Vitals
from shoal.gossip.membership.member_updater import RowOutcome
from shoal.gossip.values.effects import Purpose
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import items
from shoal.gossip.wire.messages import (
    DeltaBatch,
    GossipMessage,
    MessageItems,
    SectionAdvert,
    SectionDelta,
    SectionItem,
    SectionVersion,
)

from ..rig import NO_SUMMARY, Rig

RECORD = SectionKind.RECORD


@pytest.fixture
def rig(kit):
    return Rig(kit)


def merge(rig, sender=2, **contents):
    message = GossipMessage(0, rig.kit.speaker(sender), 0, MessageItems(**contents))
    return rig.parts.merger.merge_message(message, rig.kit.address(sender), 1.0)


def test_merging_an_empty_message_reports_no_update(kit, rig):
    message = wire.decode_message(wire.pack_message(wire.GOSSIP, kit.speaker(2)))
    assert rig.parts.merger.merge_message(message, kit.address(2), 1.0) == (False, ())


@pytest.mark.parametrize(
    ("rows", "sections", "has_updates"),
    [([3], [3], False), ([7, 3], [3], True), ([3], [4, 3], True)],
    ids=["all known", "a new row", "a new section"],
)
def test_merging_a_message_reports_an_update_if_any_entry_is_new(kit, rig, rows, sections, has_updates):
    def record(number):
        return SectionItem(kit.id(number), RECORD, kit.section(b"labels"))

    merge(rig, sections=[record(3)])
    assert merge(rig, rows=list(map(kit.row, rows)), sections=list(map(record, sections))) == (has_updates, ())


@pytest.mark.parametrize(("is_stale", "corrected"), [(False, [1, 3]), (True, [1])])
def test_node_corrects_only_gossip_about_itself_after_a_long_absence(kit, rig, is_stale, corrected):
    rig.core.is_stale = is_stale
    result = merge(rig, rows=[kit.row(1, generation=999), kit.row(3, generation=999), kit.row(4)])
    assert result.outdated_ids == tuple(map(kit.id, corrected))


def test_dead_member_can_announce_its_return_in_a_message_that_is_otherwise_ignored(kit, rig):
    rig.let_die(2, 0.0)
    merge(rig, rows=[kit.row(3, Rank.LEFT), kit.row(2, incarnation=1)])
    assert (rig.entry(2).state, rig.entry(3).state) == (State.ALIVE, State.ALIVE)


def test_node_merges_gossip_even_if_the_sender_is_not_in_the_member_table(kit, rig):
    assert rig.parts.merger.merge_items(MessageItems(rows=(kit.row(7),)), kit.id(8), 1.0).has_updates


def test_node_counts_message_entries_of_unknown_type(rig):
    merge(rig, unknown_count=2)
    assert rig.node.counters["items of unknown type"] == 2


def test_node_defers_merging_the_chunks_of_a_large_message(kit, rig):
    merge(rig, unparsed_slices=(items.pack_row(kit.row(7)),))
    assert rig.entry(7) is None
    rig.parts.merger.backlog.merge_next_slice(1.0)
    assert rig.entry(7).state is State.ALIVE


@pytest.mark.parametrize(("sender", "pulls"), [(2, 1), (4, 0)])
def test_node_does_not_fetch_metadata_announced_by_a_member_that_left(kit, rig, sender, pulls):
    rig.hear_of(4, Rank.LEFT)
    merge(rig, sender, adverts=(SectionAdvert(kit.id(3), 1000, SectionVersion(RECORD, 5, bytes(8))),))
    assert len(rig.delays(Purpose.PULL)) == pulls


def test_node_overrides_a_forged_version_of_its_own_metadata_in_a_batch(kit, rig):
    merge(rig, batch=DeltaBatch(1, kit.id(2), (SectionDelta(kit.id(1), 1000, RECORD, 5, bytes(8), b""),)))
    assert rig.node.me.sections[RECORD].version == 6


@pytest.mark.parametrize("version", [{"generation": 1001}, {"incarnation": 1}])
def test_node_ignores_a_senders_newer_status_if_the_senders_address_is_missing(kit, rig, version):
    sender = kit.speaker(2, **version)
    assert rig.parts.merger.merge_sender_status(sender, None, 1.0) is RowOutcome.IGNORED
    assert rig.parts.merger.merge_sender_status(sender, kit.address(2), 1.0) is RowOutcome.NEWER
    assert rig.parts.merger.merge_sender_status(kit.speaker(2), None, 1.0) is RowOutcome.OUTDATED


def test_any_packet_from_a_member_confirms_that_the_member_still_exists(rig):
    rig.entry(2).is_unconfirmed = True
    merge(rig)
    assert (rig.entry(2).is_unconfirmed, rig.entry(2).last_contact) == (False, 1.0)


@pytest.mark.parametrize(("claimed", "kept", "is_corrected"), [(7, 7, False), (2, 3, True)])
def test_the_greater_address_wins_when_two_statuses_of_a_member_have_the_same_version(
    kit, rig, claimed, kept, is_corrected
):
    address = kit.address(claimed)
    result = rig.parts.merger.merge_message(rig.ack(3, address=address), address, 1.0)
    assert (rig.entry(3).status.address, bool(result.outdated_ids)) == (kit.address(kept), is_corrected)


@pytest.mark.parametrize(
    ("generation", "version", "is_taken"), [(1000, 6, True), (1000, 5, False), (1000, 4, False), (999, 6, False)]
)
def test_node_takes_the_label_version_from_an_ack_only_if_that_version_is_newer(rig, generation, version, is_taken):
    rig.hear_of(2, section_versions=(SectionVersion(RECORD, 5, b"a" * 8),))
    summary = NO_SUMMARY._replace(record_version=version, record_digest=b"b" * 8)
    rig.parts.merger.merge_summary(rig.ack(2, generation=generation)._replace(summary=summary), 1.0)
    assert (rig.entry(2).section_version(RECORD).digest == b"b" * 8) is is_taken


def test_node_timestamps_the_load_metrics_in_an_ack_with_the_arrival_time(kit, rig):
    rig.parts.merger.merge_summary(rig.ack(2)._replace(vitals=Vitals(counter=1).pack()), 7.0)
    assert rig.node.member(kit.id(2)).vitals_at == 7.0
