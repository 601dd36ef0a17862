from __future__ import annotations

import pytest
from shoal.gossip.values.errors import WireError
from shoal.gossip.values.member import Rank, Section
from shoal.gossip.wire import item_parser, items
from shoal.gossip.wire.messages import MemberRow, SectionVersion, WantedSection


def only_row(data: bytes) -> MemberRow:
    (row,) = item_parser.parse_items(data, 0).rows
    return row


def test_suspected_members_status_round_trips_with_its_metadata_versions(kit):
    section_versions = (SectionVersion(1, 4, b"12345678"), SectionVersion(9, 1, b"abcdefgh"))
    row = MemberRow(kit.status(2, Rank.SUSPECT, incarnation=7, accusers=(3, 4)), section_versions)
    assert only_row(items.pack_row(row)) == row


def test_alive_members_status_with_one_metadata_version_takes_52_bytes(kit):
    assert len(items.pack_row(kit.row(2, section_versions=(SectionVersion(1, 1, bytes(8)),)))) == 52


def test_dead_members_status_is_parsed_with_the_time_since_death(kit):
    row = kit.row(2, Rank.DEAD)
    found = item_parser.parse_items(items.pack_row(row, 3600), 0)
    assert found.rows == (row,)
    assert found.ages == ((kit.id(2), 3600),)


def test_departed_members_status_round_trips_without_an_address(kit):
    row = MemberRow(kit.status(2, Rank.LEFT)._replace(address=None))
    assert only_row(items.pack_row(row)) == row


def test_parser_sorts_and_deduplicates_the_ids_of_the_suspecting_nodes(kit):
    shuffled = kit.status(2, Rank.SUSPECT)._replace(accusers=(b"b" * 8, b"a" * 8, b"b" * 8))
    assert only_row(items.pack_row(MemberRow(shuffled))).status.accusers == (b"a" * 8, b"b" * 8)
    dead = kit.status(2, Rank.DEAD)._replace(accusers=(b"a" * 8,))
    assert only_row(items.pack_row(MemberRow(dead))).status.accusers == ()


def test_closed_port_reports_are_packed_last_so_that_older_nodes_can_skip_them(kit):
    section_versions = (SectionVersion(1, 4, b"12345678"),)
    row = MemberRow(kit.status(2, Rank.SUSPECT, accusers=(3, 4, 5), refused=(3, 5)), section_versions)
    packed = items.pack_row(row)
    assert only_row(packed) == row
    plain = items.pack_row(MemberRow(row.status._replace(refused_accusers=()), section_versions))
    flags = items.ITEM_HEADER_BYTES + 28
    assert (packed[flags], packed[flags + 1 : -2]) == (plain[flags] | 32, plain[flags + 1 :]), (
        "only the end of the row is new"
    )
    shuffled = row.status._replace(accusers=row.status.accusers[::-1])
    assert only_row(items.pack_row(MemberRow(shuffled, section_versions))) == row
    aged = item_parser.parse_items(items.pack_row(row, 60), 0)
    assert (aged.rows, aged.ages) == ((row,), ((kit.id(2), 60),))
    for cut in (1, 2):
        short = len(packed) - items.ITEM_HEADER_BYTES - cut
        with pytest.raises(WireError, match="refusals"):
            item_parser.parse_items(packed[:1] + short.to_bytes(2, "big") + packed[items.ITEM_HEADER_BYTES : -cut], 0)


@pytest.mark.parametrize(("generation", "incarnation"), [(0, 0), (1 << 63, 0), ((1 << 64) - 1, 0), (1, (1 << 32) - 1)])
def test_parser_rejects_an_out_of_range_restart_counter_or_incarnation(kit, generation, incarnation):
    status = kit.status(2, generation=generation, incarnation=incarnation)
    with pytest.raises(WireError):
        item_parser.parse_items(items.pack_row(MemberRow(status)), 0)


def test_suspicion_notice_in_an_ack_round_trips_through_16_bytes(kit):
    status = kit.status(2, Rank.SUSPECT, incarnation=7, accusers=(3,), refused=(3,))
    for seen in (status, status._replace(refused_accusers=()), kit.status(2, Rank.DEAD)):
        packed = items.pack_receiver_status(seen)
        view = item_parser.parse_items(packed, 0).receiver_status
        assert view == (seen.generation, seen.incarnation, seen.rank, bool(seen.refused_accusers))
        assert len(packed) == 16, "an ack with this item is no longer than a ping"
    with pytest.raises(WireError, match="receiver claim"):
        item_parser.parse_items(items.pack_receiver_status(status._replace(generation=1 << 63)), 0)


def test_parser_rejects_metadata_whose_payload_does_not_match_its_digest(kit):
    section = Section(1000, 3, items.section_digest(b"payload"), b"payload")
    (found,) = item_parser.parse_items(items.pack_section(kit.id(2), 5, section), 0).sections
    assert (found.node_id, found.kind, found.section) == (kit.id(2), 5, section)
    with pytest.raises(WireError, match="digest"):
        item_parser.parse_items(items.pack_section(kit.id(2), 5, section._replace(payload=b"forged!")), 0)


def test_parser_rejects_metadata_larger_than_16_kib(kit):
    payload = bytes(16 * 1024 + 1)
    section = Section(1000, 3, items.section_digest(payload), payload)
    with pytest.raises(WireError, match="at most 16384"):
        item_parser.parse_items(items.pack_section(kit.id(2), 5, section), 0)


@pytest.mark.parametrize("kind", [0, 16, 200, 255])
def test_parser_rejects_a_metadata_kind_outside_1_to_15(kit, kind):
    section = pack_of_kind(kit, kind)
    row = items.pack_row(kit.row(2, section_versions=(SectionVersion(kind, 1, bytes(8)),)))
    for packed in (section, row):
        with pytest.raises(WireError, match="a kind from 1 to 15"):
            item_parser.parse_items(packed, 0)
    assert item_parser.parse_items(pack_of_kind(kit, 15), 0).sections


def pack_of_kind(kit, kind):
    return items.pack_section(kit.id(2), kind, Section(1000, 3, items.section_digest(b"x"), b"x"))


def test_parser_reads_six_different_entry_types_from_one_message(kit):
    want = WantedSection(kit.id(3), 1000, 2, 5)
    data = b"".join(
        (
            items.pack_vitals(kit.id(2), 1000, 1.23, bytes(30)),
            items.pack_wanted_section(want),
            items.pack_bucket_hashes(range(64)),
            items.pack_address(("10.0.0.1", 1)),
            items.pack_boot_id(b"bootboot"),
            items.pack_sync_cursor(17),
        )
    )
    found = item_parser.parse_items(data, 0)
    assert found.vitals[0].age == 1.2
    assert found.wants == (want,)
    assert found.bucket_hashes == tuple(range(64))
    assert (found.address, found.boot_id, found.cursor) == (("10.0.0.1", 1), b"bootboot", 17)


def test_parser_skips_unknown_entry_types_and_extra_bytes_from_a_newer_release(kit):
    row = items.pack_row(kit.row(2))
    longer = row[:1] + (len(row) - 3 + 4).to_bytes(2, "big") + row[3:] + b"more"
    found = item_parser.parse_items(items.pack_item(200, b"future") + longer, 0)
    assert found.unknown_count == 1
    assert found.rows == (kit.row(2),)


@pytest.mark.parametrize("cut", [1, 2, 10, 38])
def test_parser_rejects_a_truncated_member_status(kit, cut):
    with pytest.raises(WireError):
        item_parser.parse_items(items.pack_row(kit.row(2))[:-cut], 0)
