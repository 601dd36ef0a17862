"""The entry of the member table: everything that this node stores about one member.

`member_table` stores the entries; most parts of a node read them. Callers of `Node` get a `Member`, never an entry.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Mapping
from functools import lru_cache
from hashlib import blake2b
from types import MappingProxyType

import attrs

from ..values.member import (
    NO_SECTIONS,
    TRANSIENT_MARK,
    Address,
    Member,
    MemberStatus,
    Rank,
    Section,
    SectionKind,
    State,
)
from ..values.vitals import Vitals
from ..wire.items import pack_vitals, section_digest
from ..wire.messages import MemberRow, SectionVersion

NEVER = float("-inf")
_LIVENESS = struct.Struct(">16sQIBB")
_VERSION = struct.Struct(">BQI")
_TRANSIENT = section_digest(TRANSIENT_MARK)
# Unpacking is cached, because callers read a member at each change of its resource claims, and its vitals (load
# figures) have rarely changed in between.
_unpack_vitals = lru_cache(maxsize=512)(Vitals.unpack)

RttEstimate = tuple[float, float]
"""The smoothed round-trip time and its mean deviation, in seconds."""


@attrs.define(eq=False, weakref_slot=False)
class MemberEntry:
    """One member as this node sees it. Get it from `MemberTable.get_for_update` before changing it."""

    row: MemberRow
    state: State
    state_changed_at: float
    suspected_at: float = attrs.field(init=False)
    """Time when this node stopped regarding the member's current incarnation as alive."""
    suspicion_deadline: float = math.inf
    """Time when the suspicion ends and the member is declared dead."""
    refused_at: float | None = None
    """Time when this node first heard, during this suspicion, that the member's machine refused a TCP connection."""
    ended_at: float = attrs.field(init=False)
    """Time when the node died or left, according to the oldest report."""
    sections: Mapping[int, Section] = NO_SECTIONS
    unsent_sections: Mapping[int, Section] = NO_SECTIONS
    """Changes of this node's own data that wait to be sent. Code on this node already sees them; peers do not."""
    offered_sections: Mapping[int, Section] = NO_SECTIONS
    """Changes of this node's own data that wait at another member, which will broadcast them.

    The member table's hash leaves them out. Peers do not have them yet, so the hashes would differ, and cause needless
    table exchanges for as long as the changes wait.
    """
    vitals: bytes | None = None
    vitals_generation: int = 0
    vitals_at: float = NEVER
    began_at: float | None = None
    """Estimated local time at which the member's clock (the counter in its load figures) was 0."""
    last_contact: float = NEVER
    rtt: RttEstimate | None = None
    udp_broken: bool = False
    """True if the member answered a probe over TCP, but not over UDP."""
    validated_address: Address | None = None
    """The member's address, once it has acked a probe. Replies to this address may be larger than requests."""
    reached_address: Address | None = None
    """An address at which the member answered, by UDP or TCP. It is saved, so that this node can rejoin on restart."""
    is_tombstone: bool = False
    """True if the entry is hidden from callers.

    That is so once a dead or left member's data was dropped, or if the node was already gone when first heard of.
    """
    is_reaped: bool = False
    """True once the data of a dead or left member was dropped. The table's hash then leaves out the entry."""
    has_timed_out: bool = False
    """True if this node dropped the member's data by its own timer, `reap_after` seconds after it died or left.

    It stays False if a peer's report or an operator caused the drop.
    """
    is_forgotten: bool = False
    """True if this node saw an operator remove the member with `forget`, on this node or on another node."""
    is_unconfirmed: bool = False
    """True if the entry may be outdated: no peer has confirmed it since this node was paused or cut off."""
    may_lack_versions: bool = False
    """True from the member's restart until this node knows which kinds of data the new process publishes."""
    gossips_status_only: bool = False
    """True if only the member's status changed, so that gossip can omit the versions of its published data."""
    packed_row: bytes | None = None
    packed_status: bytes | None = None
    hash: int = 0

    def __attrs_post_init__(self) -> None:
        self.suspected_at = self.ended_at = self.state_changed_at

    @property
    def status(self) -> MemberStatus:
        return self.row.status

    @property
    def node_id(self) -> bytes:
        return self.row.status.node_id

    @property
    def is_living(self) -> bool:
        return self.state is State.ALIVE or self.state is State.SUSPECT

    @property
    def is_transient(self) -> bool:
        return any(
            version.digest == _TRANSIENT and version.kind == SectionKind.TRANSIENT
            for version in self.row.section_versions
        )

    @property
    def is_death_pending(self) -> bool:
        """True if a peer has declared the member dead, but this node still gives the member time to refute."""
        return self.row.status.rank is Rank.DEAD and self.state is State.SUSPECT

    def section_version(self, kind: int) -> SectionVersion | None:
        """Returns the newest known version of one kind of the member's data, even if the data has not arrived yet."""
        return next((version for version in self.row.section_versions if version.kind == kind), None)

    def declare_gone(self, rank: Rank) -> None:
        """Changes the member's status to dead or left, keeping its generation and incarnation."""
        self.row = self.row._replace(status=self.status._replace(rank=rank, accusers=(), refused_accusers=()))

    def reset_suspicion(self, now: float) -> None:
        """Clears the timestamps of an earlier suspicion, so that the next suspicion counts from `now`."""
        self.suspected_at, self.suspicion_deadline, self.refused_at = now, math.inf, None

    def outgoing_row(self) -> MemberRow:
        """Returns the member's status and data versions, as they are sent to other nodes.

        A member that was declared dead, but still has time to refute, is sent as suspect.
        """
        if self.is_death_pending:
            return self.row._replace(status=self.row.status._replace(rank=Rank.SUSPECT))
        return self.row

    def packed_vitals(self, now: float) -> bytes | None:
        """Encodes the member's load figures for a packet. Returns None if they are unknown, or the member is gone."""
        if self.vitals is None or not self.is_living:
            return None
        generation = self.vitals_generation or self.status.generation
        return pack_vitals(self.node_id, generation, now - self.vitals_at, self.vitals)

    def awaited_section_kinds(self) -> tuple[int, ...]:
        """Returns the kinds of data that are stored from before the member's restart, and may still be replaced."""
        return tuple(
            kind
            for kind, section in self.sections.items()
            if section.generation < self.status.generation
            and (self.may_lack_versions or self.section_version(kind) is not None)
        )

    def to_member(self) -> Member:
        """Returns a read-only snapshot of this member, for code outside the gossip package.

        For the local node, the snapshot includes data changes that have not been sent to peers yet.
        """
        status = self.row.status
        has_vitals = self.vitals is not None
        return Member(
            node_id=status.node_id,
            generation=status.generation,
            incarnation=status.incarnation,
            address=status.address,
            state=self.state,
            since=self.state_changed_at,
            sections=MappingProxyType({**self.sections, **self.offered_sections, **self.unsent_sections}),
            vitals=_unpack_vitals(self.vitals) if self.vitals is not None else None,
            vitals_at=self.vitals_at if has_vitals else None,
            began_at=self.began_at,
            udp_broken=self.udp_broken,
            accusers=status.accusers,
            refused=self.state is State.DEAD and self.refused_at is not None,
            is_transient=self.is_transient,
            awaited=self.awaited_section_kinds(),
        )


def entry_hash(entry: MemberEntry) -> int:
    """Returns a 32-bit hash of a member's entry, which nodes use to compare their member tables.

    It covers only fields on which two up-to-date tables agree, so not suspicions, addresses or load figures. It also
    leaves out data from before the member's restart. The restarted node does not have that data, so its table would
    differ from all others permanently.
    """
    status = entry.row.status
    dead = entry.state is State.DEAD
    fixed = _LIVENESS.pack(status.node_id, status.generation, status.incarnation, status.rank is Rank.LEFT, dead)
    versions = [
        _VERSION.pack(kind, section.generation, section.version)
        for kind, section in sorted(entry.sections.items())
        if section.generation == status.generation
    ]
    return int.from_bytes(blake2b(b"".join((fixed, *versions)), digest_size=4).digest(), "big")
