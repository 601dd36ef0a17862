"""The member table: an entry for every known node, and hashes over all entries.

The parts of a node use it as `Core.table`. They never change an entry from `get`, only one from `edit`, because
simulated nodes share entries.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from ..values.member import Address, Section
from ..wire.items import BUCKETS, pack_row
from ..wire.messages import Row
from .id_ring import IdRing
from .member_entry import NEVER, Entry, entry_hash

_HASH_MASK = 0xFFFFFFFF


def bucket_of(node_id: bytes) -> int:
    return node_id[0] % BUCKETS


def differing_buckets(ours: Iterable[int], theirs: Iterable[int]) -> set[int]:
    return {index for index, (one, other) in enumerate(zip(ours, theirs, strict=True)) if one != other}


class Table:
    """The entries of all known nodes, this node included."""

    def __init__(self, reap_after: float) -> None:
        self._reap_age = int(reap_after)
        self._entries: dict[bytes, Entry] = {}
        self.living: IdRing = IdRing()
        """Members shown alive or suspect, without this node."""
        self.suspects: set[bytes] = set()
        self.gone: set[bytes] = set()
        """Members shown dead or left, and tombstones."""
        self.gone_transients: dict[bytes, None] = {}
        """The transient ones among them. A dict, so that the order of a simulation is repeatable."""
        self.hash: int = 0
        self.buckets: list[int] = [0] * BUCKETS
        self.changed_at: float = NEVER
        self.bucket_changed_at: list[float] = [NEVER] * BUCKETS
        self.grown_at = NEVER

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries.values())

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def size(self) -> int:
        """Number of members shown alive or suspect, this node included."""
        return len(self.living) + 1

    @property
    def alive(self) -> int:
        """Number of members shown alive, this node included."""
        return self.size - len(self.suspects)

    def get(self, node_id: bytes) -> Entry | None:
        """Returns an entry for reading."""
        return self._entries.get(node_id)

    def entries(self, node_ids: Iterable[bytes]) -> Iterator[Entry]:
        """Yields the entries of these nodes for reading. Skips unknown ids."""
        return filter(None, map(self.get, node_ids))

    def section(self, node_id: bytes, kind: int) -> Section | None:
        """Returns a stored section; None if the node or the section is unknown."""
        entry = self.get(node_id)
        return None if entry is None else entry.sections.get(kind)

    def address_of(self, node_id: bytes) -> Address | None:
        """Returns the address that a node claims; None if the node or its address is unknown."""
        entry = self.get(node_id)
        return None if entry is None else entry.row.claim.address

    def edit(self, node_id: bytes) -> Entry:
        """Returns an entry for changes. The id must be known."""
        return self._entries[node_id]

    def add(self, entry: Entry, now: float) -> None:
        self._entries[entry.node_id] = entry
        self.touch(entry, now)

    def remove(self, node_id: bytes, now: float) -> None:
        entry = self._entries.pop(node_id)
        self.living.discard(node_id)
        self.suspects.discard(node_id)
        self.gone.discard(node_id)
        self.gone_transients.pop(node_id, None)
        self._set_hash(entry, 0, now)

    def packed(self, entry: Entry) -> bytes:
        """Returns the entry's packed row, which is cached. Only the row of a reaped entry includes an age."""
        if entry.packed is None:
            # A reaped entry gets the age `reap_after`, so that receivers reap it too. A sync sends the true age.
            entry.packed = pack_row(entry.outgoing_row(), self._reap_age if entry.reaped else None)
        return entry.packed

    def packed_claim(self, entry: Entry) -> bytes:
        """Returns the entry's packed row without the versions of its sections, which is cached."""
        if entry.packed_claim is None:
            entry.packed_claim = pack_row(Row(entry.outgoing_row().claim))
        return entry.packed_claim

    def packed_with_age(self, entry: Entry, now: float) -> bytes:
        """Returns the row item for a sync. For a dead or left node, it includes the seconds since the node ended."""
        return self.packed(entry) if entry.is_living else pack_row(entry.outgoing_row(), int(now - entry.ended_at))

    def touch(self, entry: Entry, now: float) -> None:
        """Updates the packed row and the hashes after any change of an entry."""
        entry.packed = entry.packed_claim = None
        if not entry.is_living and entry.is_transient:
            self.gone_transients[entry.node_id] = None
        elif self.gone_transients:
            self.gone_transients.pop(entry.node_id, None)
        self._set_hash(entry, 0 if entry.reaped else entry_hash(entry), now)

    def _set_hash(self, entry: Entry, value: int, now: float) -> None:
        change = value - entry.hash
        if change:
            entry.hash = value
            bucket = bucket_of(entry.node_id)
            self.hash = (self.hash + change) & _HASH_MASK
            self.buckets[bucket] = (self.buckets[bucket] + change) & _HASH_MASK
            self.changed_at = self.bucket_changed_at[bucket] = now
