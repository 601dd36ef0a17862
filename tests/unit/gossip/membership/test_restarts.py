"""A restarted member's old sections are awaited until its new row is known to be whole."""

import pytest
from shoal.gossip import Changed, ChangeKind, Rank, SectionKind
from shoal.gossip.wire.messages import MessageItems, SectionItem, SectionVersion

from ..rig import NO_SUMMARY, Rig

RECORD, ENGINES = SectionKind.RECORD, SectionKind.ENGINES
ONLY_RECORD = (SectionVersion(RECORD, 1, bytes(8)),)


@pytest.fixture
def rig(kit):
    """Member 2 had two sections. News of its restart came at time 10, and named only its record."""
    rig = Rig(kit)
    for kind in (RECORD, ENGINES):
        rig.parts.sections.merge_section(SectionItem(kit.id(2), kind, kit.section(b"old")), 0.0, relay=False)
    rig.hear_of(2, generation=1001, section_versions=ONLY_RECORD, now=10.0)
    rig.clear()
    return rig


def test_node_drops_metadata_that_a_restarted_member_does_not_republish_within_30_s(kit, rig):
    rig.parts.member_updater.stop_awaiting_restarted_members(39.9)
    assert rig.entry(2).awaited_section_kinds() == (RECORD, ENGINES)
    rig.parts.member_updater.stop_awaiting_restarted_members(40.0)
    assert rig.entry(2).awaited_section_kinds() == (RECORD,)
    rig.parts.member_updater.stop_awaiting_restarted_members(41.0)
    assert rig.emitted(Changed) == [Changed(kit.id(2), ChangeKind.SECTION, ENGINES, again=True)]


@pytest.mark.parametrize(
    ("sender", "subject", "generation", "section_versions", "is_whole"),
    [
        pytest.param(2, 2, 1001, ONLY_RECORD, True, id="its own row"),
        pytest.param(3, 2, 1001, ONLY_RECORD, False, id="from another member"),
        pytest.param(2, 3, 1001, ONLY_RECORD, False, id="about another member"),
        pytest.param(2, 2, 1000, ONLY_RECORD, False, id="of the last run"),
        pytest.param(2, 2, 1001, (), False, id="only the claim"),
    ],
)
def test_node_stops_waiting_for_metadata_that_a_restarted_member_itself_no_longer_lists(
    kit, rig, sender, subject, generation, section_versions, is_whole
):
    row = kit.row(subject, generation=generation, section_versions=section_versions)
    rig.parts.merger.merge_items(MessageItems(rows=(row,)), kit.id(sender), 11.0)
    assert (ENGINES not in rig.entry(2).awaited_section_kinds()) is is_whole


@pytest.mark.parametrize(("difference", "awaited"), [(0, (RECORD,)), (1, (RECORD, ENGINES))])
def test_node_stops_waiting_for_a_restarted_members_old_metadata_once_table_hashes_match(rig, difference, awaited):
    summary = NO_SUMMARY._replace(table_hash=rig.core.table.hash + difference)
    rig.parts.merger.merge_summary(rig.ack(2, generation=1001)._replace(summary=summary), 11.0)
    assert rig.entry(2).awaited_section_kinds() == awaited


def test_node_emits_no_metadata_event_for_a_restarted_member_that_was_removed(kit, rig):
    rig.core.table.remove(kit.id(2), 11.0)
    rig.parts.member_updater.stop_awaiting_restarted_members(50.0)
    assert rig.changes() == []


def test_member_restart_clears_the_members_udp_broken_flag(rig):
    rig.entry(3).udp_broken = True
    rig.hear_of(3, generation=1001)
    assert not rig.entry(3).udp_broken


def test_node_emits_no_metadata_event_for_a_member_that_has_left(kit, rig):
    rig.hear_of(7, Rank.LEFT)
    rig.parts.sections.merge_section(SectionItem(kit.id(7), ENGINES, kit.section(b"old")), 0.0, relay=False)
    rig.hear_of(7, Rank.LEFT, generation=1001)
    rig.parts.member_updater.mark_all_section_versions_known(kit.id(7))
    assert rig.changes() == []
