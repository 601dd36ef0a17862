from __future__ import annotations

from random import Random

from shoal.gossip import State
from shoal.gossip.state.id_ring import IdRing
from shoal.gossip.state.member_entry import MemberEntry
from shoal.gossip.state.member_table import MemberTable
from shoal.gossip.values.member import Rank, Section


def test_the_ring_yields_each_id_once_starting_at_the_successor():
    ring = IdRing()
    for number in (3, 1, 4, 1, 5):
        ring.add(bytes([number]))
    assert list(ring) == [b"\x01", b"\x03", b"\x04", b"\x05"]
    assert list(ring.iter_after(b"\x03")) == [b"\x04", b"\x05", b"\x01", b"\x03"]
    assert next(ring.iter_after(b"\x02")) == b"\x03"
    assert next(ring.iter_after(b"\x09")) == b"\x01"


def test_a_discarded_id_is_neither_listed_nor_sampled():
    ring = IdRing()
    for number in range(4):
        ring.add(bytes([number]))
    ring.discard(b"\x02")
    ring.discard(b"\x09")
    assert sorted(ring) == sorted(ring.sample(Random(1), 9)) == [b"\x00", b"\x01", b"\x03"]
    assert (b"\x02" in ring, b"\x03" in ring, len(ring)) == (False, True, 3)


def test_an_empty_ring_has_no_successor():
    assert list(IdRing().iter_after(b"\x01")) == []


def filled(kit, order) -> MemberTable:
    table = MemberTable(3600)
    for number in order:
        table.add(MemberEntry(kit.row(number), State.ALIVE, 0.0), float(number))
    return table


def test_equal_tables_have_equal_hashes_whatever_the_order(kit):
    one, other = filled(kit, [1, 2, 3]), filled(kit, [3, 1, 2])
    assert one.hash == other.hash
    assert one.bucket_hashes == other.bucket_hashes
    assert one.hash != filled(kit, [1, 2]).hash


def test_member_table_hash_reflects_deaths_and_updates_but_not_suspicions(kit):
    table = filled(kit, [1, 2])
    start = table.hash
    entry = table.get_for_update(kit.id(2))

    def changed() -> bool:
        table.mark_changed(entry, 5.0)
        return table.hash != start

    entry.row, entry.state = kit.row(2, Rank.SUSPECT, accusers=(1,)), State.SUSPECT
    assert not changed()
    entry.state = State.DEAD
    assert changed()
    entry.row, entry.state = kit.row(2, incarnation=1), State.ALIVE
    assert changed()
    entry.row = kit.row(2)
    assert not changed()
    entry.sections = {1: Section(1000, 1, bytes(8), b"x")}
    assert changed()


def test_the_time_of_the_last_change_advances_only_when_the_table_hash_changes(kit):
    table = filled(kit, [1, 2])
    table.mark_changed(table.get_for_update(kit.id(2)), 9.0)
    assert table.changed_at == 2.0
    table.remove(kit.id(2), 10.0)
    assert table.changed_at == table.bucket_changed_at[2] == 10.0
    assert table.hash == filled(kit, [1]).hash
