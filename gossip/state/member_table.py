"""The member table: an entry for every known node, and hashes over all entries.

The parts of a node use it as `NodeCore.table`. They never change an entry from `get`, only one from `get_for_update`,
because simulated nodes share entries.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from ..values.member import Address, Section
from ..wire.items import BUCKETS, pack_row
from ..wire.messages import MemberRow
from .id_ring import IdRing
from .member_entry import NEVER, MemberEntry, entry_hash

_HASH_MASK = 0xFFFFFFFF


def hash_bucket_of(node_id: bytes) -> int:
    return node_id[0] % BUCKETS


def differing_buckets(ours: Iterable[int], theirs: Iterable[int]) -> set[int]:
    return {index for index, (one, other) in enumerate(zip(ours, theirs, strict=True)) if one != other}


class MemberTable:
    """The entries of all known nodes, this node included."""

    def __init__(self, reap_after: float) -> None:
        self._reap_age = int(reap_after)
        self._entries: dict[bytes, MemberEntry] = {}
        self.living: IdRing = IdRing()
        """Ids of the alive and suspect members, without this node."""
        self.suspects: set[bytes] = set()
        self.gone: set[bytes] = set()
        """Ids of the members that are dead or have left, including those already hidden from callers."""
        self.gone_transients: dict[bytes, None] = {}
        """Ids of the dead or left members that were transient, which means that their ids last for one run.

        It is a dict and not a set, so that its order is the same in each run of a simulation.
        """
        self.hash: int = 0
        """Sum of the hashes of all entries, modulo 2**32. Nodes compare it to find out whether their tables differ."""
        self.bucket_hashes: list[int] = [0] * BUCKETS
        self.changed_at: float = NEVER
        self.bucket_changed_at: list[float] = [NEVER] * BUCKETS
        self.grown_at = NEVER
        """Time when a member last joined, or returned after being dead or having left."""

    def __iter__(self) -> Iterator[MemberEntry]:
        return iter(self._entries.values())

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def cluster_size(self) -> int:
        """Number of alive and suspect members, this node included."""
        return len(self.living) + 1

    @property
    def alive_count(self) -> int:
        """Number of alive members that are not suspected, this node included."""
        return self.cluster_size - len(self.suspects)

    def get(self, node_id: bytes) -> MemberEntry | None:
        """Returns a node's entry, which the caller must not modify; None if the id is unknown."""
        return self._entries.get(node_id)

    def entries(self, node_ids: Iterable[bytes]) -> Iterator[MemberEntry]:
        """Yields the entries of these nodes for reading. Skips unknown ids."""
        return filter(None, map(self.get, node_ids))

    def section(self, node_id: bytes, kind: int) -> Section | None:
        """Returns one kind of the data that a node has published; None if the node or that data is unknown."""
        entry = self.get(node_id)
        return None if entry is None else entry.sections.get(kind)

    def address_of(self, node_id: bytes) -> Address | None:
        """Returns the address that a node advertises; None if the node or its address is unknown."""
        entry = self.get(node_id)
        return None if entry is None else entry.row.status.address

    def get_for_update(self, node_id: bytes) -> MemberEntry:
        """Returns a node's entry, which the caller may modify. The id must be in the table."""
        return self._entries[node_id]

    def add(self, entry: MemberEntry, now: float) -> None:
        self._entries[entry.node_id] = entry
        self.mark_changed(entry, now)

    def remove(self, node_id: bytes, now: float) -> None:
        entry = self._entries.pop(node_id)
        self.living.discard(node_id)
        self.suspects.discard(node_id)
        self.gone.discard(node_id)
        self.gone_transients.pop(node_id, None)
        self._set_hash(entry, 0, now)

    def packed_row(self, entry: MemberEntry) -> bytes:
        """Returns the entry in wire format, from a cache.

        The seconds since the member died or left are included only if its data has been dropped (reaped).
        """
        if entry.packed_row is None:
            # If this node has dropped the member's data, claim that the member has been gone for `reap_after` seconds,
            # so that receivers drop the data too. `packed_row_with_age` sends the true time.
            entry.packed_row = pack_row(entry.outgoing_row(), self._reap_age if entry.is_reaped else None)
        return entry.packed_row

    def packed_status(self, entry: MemberEntry) -> bytes:
        """Returns the member's status in wire format, without the versions of its published data.

        The result is cached.
        """
        if entry.packed_status is None:
            entry.packed_status = pack_row(MemberRow(entry.outgoing_row().status))
        return entry.packed_status

    def packed_row_with_age(self, entry: MemberEntry, now: float) -> bytes:
        """Returns the entry in wire format. For a dead or left node, it includes the true seconds since it ended."""
        return self.packed_row(entry) if entry.is_living else pack_row(entry.outgoing_row(), int(now - entry.ended_at))

    def mark_changed(self, entry: MemberEntry, now: float) -> None:
        """Drops the entry's cached wire format and updates the table's hashes. Call it after changing an entry."""
        entry.packed_row = entry.packed_status = None
        if not entry.is_living and entry.is_transient:
            self.gone_transients[entry.node_id] = None
        elif self.gone_transients:
            self.gone_transients.pop(entry.node_id, None)
        self._set_hash(entry, 0 if entry.is_reaped else entry_hash(entry), now)

    def _set_hash(self, entry: MemberEntry, value: int, now: float) -> None:
        change = value - entry.hash
        if change:
            entry.hash = value
            bucket = hash_bucket_of(entry.node_id)
            self.hash = (self.hash + change) & _HASH_MASK
            self.bucket_hashes[bucket] = (self.bucket_hashes[bucket] + change) & _HASH_MASK
            self.changed_at = self.bucket_changed_at[bucket] = now
