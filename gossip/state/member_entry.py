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
    LivenessClaim,
    Member,
    Rank,
    Section,
    SectionKind,
    State,
)
from ..values.vitals import Vitals
from ..wire.items import digest_of, pack_vitals
from ..wire.messages import Head, Row

NEVER = float("-inf")
_LIVENESS = struct.Struct(">16sQIBB")
_VERSION = struct.Struct(">BQI")
_TRANSIENT = digest_of(TRANSIENT_MARK)
# A member is read at each change of its claims, mostly with the same vitals as before.
_unpack_vitals = lru_cache(maxsize=512)(Vitals.unpack)

RoundTrip = tuple[float, float]
"""The smoothed round-trip time and its mean deviation, in seconds."""


@attrs.define(eq=False, weakref_slot=False)
class Entry:
    """One member as this node sees it. Get it from `Table.edit` before changing it."""

    row: Row
    shown: State
    shown_at: float
    since: float = attrs.field(init=False)
    """Start of the suspicion: when this node stopped showing the member's current incarnation as alive."""
    deadline: float = math.inf
    """Time when the suspicion ends and the member is declared dead."""
    refused_at: float | None = None
    """Time when this node first heard, during this suspicion, that the member refused an accuser's connection."""
    ended_at: float = attrs.field(init=False)
    """Time when the node died or left, according to the oldest report."""
    sections: Mapping[int, Section] = NO_SECTIONS
    unsent: Mapping[int, Section] = NO_SECTIONS
    """This node's own sections that wait for a direct update. They are shown, but no row or hash covers them yet."""
    offered: Mapping[int, Section] = NO_SECTIONS
    """Those that wait at a collector. If a hash covered them, a long queue would keep all nodes syncing."""
    vitals: bytes | None = None
    vitals_generation: int = 0
    vitals_at: float = NEVER
    began_at: float | None = None
    """Earliest estimate of the time when the member's vitals counter was 0, on this node's clock."""
    last_contact: float = NEVER
    rtt: RoundTrip | None = None
    udp_broken: bool = False
    validated: Address | None = None
    """The member's address, once it has acked a probe. Replies to this address may be larger than requests."""
    reached: Address | None = None
    """An address at which the member answered this node, by UDP or TCP. It is stored for the next start."""
    is_tombstone: bool = False
    """True if the entry is not shown: it was reaped, or its node had ended before this node heard of it."""
    reaped: bool = False
    has_timed_out: bool = False
    """True if this node has reaped the entry by its own clock, and not because it was told to."""
    is_forgotten: bool = False
    """True if this node has witnessed a `forget`, here or at another node."""
    unconfirmed: bool = False
    """True from a long pause of this node until a peer confirms the entry. Meanwhile it is not passed on."""
    may_lack_heads: bool = False
    """True after a restart of the member, while its row may name only some of its sections (see `Liveness`)."""
    is_claim_news: bool = False
    """True if the row is queued for gossip only because its claim changed (see `Broadcast.queue_row`)."""
    packed: bytes | None = None
    packed_claim: bytes | None = None
    hash: int = 0

    def __attrs_post_init__(self) -> None:
        self.since = self.ended_at = self.shown_at

    @property
    def claim(self) -> LivenessClaim:
        return self.row.claim

    @property
    def node_id(self) -> bytes:
        return self.row.claim.node_id

    @property
    def is_living(self) -> bool:
        return self.shown is State.ALIVE or self.shown is State.SUSPECT

    @property
    def is_transient(self) -> bool:
        return any(head.digest == _TRANSIENT and head.kind == SectionKind.TRANSIENT for head in self.row.heads)

    @property
    def pending(self) -> bool:
        """True if others claim the member dead while it still has time to refute. That claim is not passed on."""
        return self.row.claim.rank is Rank.DEAD and self.shown is State.SUSPECT

    def head(self, kind: int) -> Head | None:
        """Returns the newest known version of a section, whether this node has the section or not."""
        return next((head for head in self.row.heads if head.kind == kind), None)

    def declare(self, rank: Rank) -> None:
        """Changes the claim to dead or left, in the same version."""
        self.row = self.row._replace(claim=self.claim._replace(rank=rank, accusers=(), refused=()))

    def reset_suspicion(self, now: float) -> None:
        """Forgets the times of an earlier suspicion, so that the next one counts from `now`."""
        self.since, self.deadline, self.refused_at = now, math.inf, None

    def outgoing_row(self) -> Row:
        """Returns the row to send to other nodes. A `pending` dead claim is sent as a suspect claim."""
        if self.pending:
            return self.row._replace(claim=self.row.claim._replace(rank=Rank.SUSPECT))
        return self.row

    def packed_vitals(self, now: float) -> bytes | None:
        """Returns the vitals item of a living node, or None if its vitals are not known."""
        if self.vitals is None or not self.is_living:
            return None
        generation = self.vitals_generation or self.claim.generation
        return pack_vitals(self.node_id, generation, now - self.vitals_at, self.vitals)

    def awaited(self) -> tuple[int, ...]:
        """Returns the value for `Member.awaited`."""
        return tuple(
            kind
            for kind, section in self.sections.items()
            if section.generation < self.claim.generation and (self.may_lack_heads or self.head(kind) is not None)
        )

    def member(self) -> Member:
        claim = self.row.claim
        known = self.vitals is not None
        return Member(
            node_id=claim.node_id,
            generation=claim.generation,
            incarnation=claim.incarnation,
            address=claim.address,
            state=self.shown,
            since=self.shown_at,
            sections=MappingProxyType({**self.sections, **self.offered, **self.unsent}),
            vitals=_unpack_vitals(self.vitals) if self.vitals is not None else None,
            vitals_at=self.vitals_at if known else None,
            began_at=self.began_at,
            udp_broken=self.udp_broken,
            accusers=claim.accusers,
            refused=self.shown is State.DEAD and self.refused_at is not None,
            is_transient=self.is_transient,
            awaited=self.awaited(),
        )


def entry_hash(entry: Entry) -> int:
    """Returns the hash of an entry. It covers only what two complete tables have in common.

    So it leaves out suspicions, accusers, addresses and vitals. It also leaves out sections of an earlier generation: a
    restarted node does not have them, and its table would differ from all others permanently.
    """
    claim = entry.row.claim
    dead = entry.shown is State.DEAD
    fixed = _LIVENESS.pack(claim.node_id, claim.generation, claim.incarnation, claim.rank is Rank.LEFT, dead)
    versions = [
        _VERSION.pack(kind, section.generation, section.version)
        for kind, section in sorted(entry.sections.items())
        if section.generation == claim.generation
    ]
    return int.from_bytes(blake2b(b"".join((fixed, *versions)), digest_size=4).digest(), "big")
