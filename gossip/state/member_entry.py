"""One row of the member table, with what this node knows about the member.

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
# A member is read at each change of its claims, mostly with the same vitals as before.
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
    """Start of the suspicion: when this node stopped showing the member's current incarnation as alive."""
    suspicion_deadline: float = math.inf
    """Time when the suspicion ends and the member is declared dead."""
    refused_at: float | None = None
    """Time when this node first heard, during this suspicion, that the member refused an accuser's connection."""
    ended_at: float = attrs.field(init=False)
    """Time when the node died or left, according to the oldest report."""
    sections: Mapping[int, Section] = NO_SECTIONS
    unsent_sections: Mapping[int, Section] = NO_SECTIONS
    """This node's own sections that wait for a direct update. They are shown, but no row or hash covers them yet."""
    offered_sections: Mapping[int, Section] = NO_SECTIONS
    """Those that wait at a collector. If a hash covered them, a long queue would keep all nodes syncing."""
    vitals: bytes | None = None
    vitals_generation: int = 0
    vitals_at: float = NEVER
    began_at: float | None = None
    """Earliest estimate of the time when the member's vitals counter was 0, on this node's clock."""
    last_contact: float = NEVER
    rtt: RttEstimate | None = None
    udp_broken: bool = False
    validated_address: Address | None = None
    """The member's address, once it has acked a probe. Replies to this address may be larger than requests."""
    reached_address: Address | None = None
    """An address at which the member answered this node, by UDP or TCP. It is stored for the next start."""
    is_tombstone: bool = False
    """True if the entry is not shown: it was reaped, or its node had ended before this node heard of it."""
    is_reaped: bool = False
    has_timed_out: bool = False
    """True if this node has reaped the entry by its own clock, and not because it was told to."""
    is_forgotten: bool = False
    """True if this node has witnessed a `forget`, here or at another node."""
    is_unconfirmed: bool = False
    """True from a long pause of this node until a peer confirms the entry. Meanwhile it is not passed on."""
    may_lack_versions: bool = False
    """True after a restart of the member, while its row may name only some of its sections (see `MemberUpdater`)."""
    gossips_status_only: bool = False
    """True if the row is queued for gossip only because its claim changed (see `Broadcaster.queue_row`)."""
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
            head.digest == _TRANSIENT and head.kind == SectionKind.TRANSIENT for head in self.row.section_versions
        )

    @property
    def is_death_pending(self) -> bool:
        """True if others claim the member dead while it still has time to refute. That claim is not passed on."""
        return self.row.status.rank is Rank.DEAD and self.state is State.SUSPECT

    def section_version(self, kind: int) -> SectionVersion | None:
        """Returns the newest known version of a section, whether this node has the section or not."""
        return next((head for head in self.row.section_versions if head.kind == kind), None)

    def declare_gone(self, rank: Rank) -> None:
        """Changes the claim to dead or left, in the same version."""
        self.row = self.row._replace(status=self.status._replace(rank=rank, accusers=(), refused_accusers=()))

    def reset_suspicion(self, now: float) -> None:
        """Forgets the times of an earlier suspicion, so that the next one counts from `now`."""
        self.suspected_at, self.suspicion_deadline, self.refused_at = now, math.inf, None

    def outgoing_row(self) -> MemberRow:
        """Returns the row to send to other nodes. A `is_death_pending` dead claim is sent as a suspect claim."""
        if self.is_death_pending:
            return self.row._replace(status=self.row.status._replace(rank=Rank.SUSPECT))
        return self.row

    def packed_vitals(self, now: float) -> bytes | None:
        """Returns the vitals item of a living node, or None if its vitals are not known."""
        if self.vitals is None or not self.is_living:
            return None
        generation = self.vitals_generation or self.status.generation
        return pack_vitals(self.node_id, generation, now - self.vitals_at, self.vitals)

    def awaited_section_kinds(self) -> tuple[int, ...]:
        """Returns the value for `Member.awaited`."""
        return tuple(
            kind
            for kind, section in self.sections.items()
            if section.generation < self.status.generation
            and (self.may_lack_versions or self.section_version(kind) is not None)
        )

    def to_member(self) -> Member:
        status = self.row.status
        known = self.vitals is not None
        return Member(
            node_id=status.node_id,
            generation=status.generation,
            incarnation=status.incarnation,
            address=status.address,
            state=self.state,
            since=self.state_changed_at,
            sections=MappingProxyType({**self.sections, **self.offered_sections, **self.unsent_sections}),
            vitals=_unpack_vitals(self.vitals) if self.vitals is not None else None,
            vitals_at=self.vitals_at if known else None,
            began_at=self.began_at,
            udp_broken=self.udp_broken,
            accusers=status.accusers,
            refused=self.state is State.DEAD and self.refused_at is not None,
            is_transient=self.is_transient,
            awaited=self.awaited_section_kinds(),
        )


def entry_hash(entry: MemberEntry) -> int:
    """Returns the hash of an entry. It covers only what two complete tables have in common.

    So it leaves out suspicions, accusers, addresses and vitals. It also leaves out sections of an earlier generation: a
    restarted node does not have them, and its table would differ from all others permanently.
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
