"""Messages between nodes, as values. `codec` decodes them, so every field has its type and range.

Over UDP: Ping, Ack, PingRequest, Nack, NotMe, Gossip, and Page -> Paged where TCP is blocked. Over TCP, one request and
one reply per connection: Sync -> Synced or SyncRefusal, Push -> Pushed, Pull -> Pulled or SyncRefusal,
Ping -> Ack, CallRequest -> CallReply.

`engine/dispatch` passes each message to the part that handles it.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ..values.member import Address, LivenessClaim, Rank, Section

ANYONE = bytes(16)
"""The target of a ping to an address whose node id is not known, such as a seed's."""


class Flag:
    """Bits of a ping, an ack or a sync. Plain integers, because every packet is tested for them."""

    QUIET_TABLE: Final = 1
    """The sender's table has not changed for twice the time that gossip needs to reach all members."""
    QUIET_BUCKET: Final = 2
    """Like `QUIET_TABLE`, but only for the bucket whose hash is in this packet."""
    YOUNG: Final = 4
    """The sender's table gained a member in the last 10 s."""
    RELAYED: Final = 8
    """A relay asked for this ack and forwards it: the sender is the target, the source address is the relay's."""
    VITALS: Final = 16
    """The sender's vitals follow the fixed part."""
    JOINING: Final = 32
    """The sync request comes from a node without members: send everything."""
    STALE: Final = 64
    """The sender of the reply was paused or cut off for an hour or more. It sends only its own row."""
    BUSY: Final = 128
    """The request for a page is refused. The rows of this reply name members to ask instead."""


class Head(NamedTuple):
    """Version of one section, within the generation of its row."""

    kind: int
    version: int
    digest: bytes


def newest_heads(held: tuple[Head, ...], offered: tuple[Head, ...]) -> tuple[Head, ...]:
    """Returns the newest version of each section, sorted by kind."""
    return tuple({head.kind: head for head in sorted(held + offered)}.values())


class Row(NamedTuple):
    """A claim about a node with the versions of its sections. Gossip consists of rows."""

    claim: LivenessClaim
    heads: tuple[Head, ...] = ()
    """Sorted by kind."""


class SenderClaim(NamedTuple):
    """The sender's claim about itself, without the address."""

    node_id: bytes
    generation: int
    incarnation: int


class Summary(NamedTuple):
    """Hashes of the sender's table, and the version of its record, in every ping and ack."""

    record_version: int
    """0 when the sender has no record yet."""
    record_digest: bytes
    table_hash: int
    bucket: int
    bucket_hash: int


class SectionItem(NamedTuple):
    """A section with the id of its node."""

    node_id: bytes
    kind: int
    section: Section


class VitalsItem(NamedTuple):
    """Vitals of a third node. They stay packed until they are read; all values of the 30 bytes are valid."""

    node_id: bytes
    generation: int
    age: float
    """Seconds since they were measured."""
    packed: bytes


class Want(NamedTuple):
    """A request for a section. Any version at least as new is accepted."""

    node_id: bytes
    generation: int
    kind: int
    version: int


class Update(NamedTuple):
    """A section of the message's sender, which the receiver does not relay."""

    kind: int
    version: int
    payload: bytes


class Advert(NamedTuple):
    """A section version that the message's sender has, and that the receiver may have missed."""

    node_id: bytes
    generation: int
    head: Head


class Delta(NamedTuple):
    """A version of a section, compressed against the version before it."""

    node_id: bytes
    generation: int
    kind: int
    version: int
    digest: bytes
    body: bytes

    @property
    def advert(self) -> Advert:
        return Advert(self.node_id, self.generation, Head(self.kind, self.version, self.digest))


class DeltaBatch(NamedTuple):
    """The deltas that share a datagram, under a random number."""

    number: int
    origin: bytes
    """The node that made the batch: a collector, or the owner of its deltas."""
    deltas: tuple[Delta, ...]
    waited: float = 0.0
    """Seconds that the oldest delta spent in the collector's queue."""


class SyncPosition(NamedTuple):
    """The position that a sync by pages has reached: after this row or section of this node (see `datagram_sync`)."""

    phase: int = 0
    node_id: bytes = ANYONE
    kind: int = 0

    @property
    def begins(self) -> bool:
        return not self.phase and self.node_id == ANYONE


class ReceiverClaim(NamedTuple):
    """The claim of an ack's sender about the receiver, in 16 bytes. It tells the receiver that it is suspected."""

    generation: int
    incarnation: int
    rank: Rank
    refused: bool
    """True if the receiver's machine refused the TCP connection of an accuser."""


class Items(NamedTuple):
    """The variable part of any message."""

    rows: tuple[Row, ...] = ()
    ages: tuple[tuple[bytes, int], ...] = ()
    """Seconds since the end of each dead or left node in `rows`, by node id."""
    sections: tuple[SectionItem, ...] = ()
    vitals: tuple[VitalsItem, ...] = ()
    wants: tuple[Want, ...] = ()
    unknown: int = 0
    """Number of items with a type that this version does not know."""
    adverts: tuple[Advert, ...] = ()
    updates: tuple[Update, ...] = ()
    hashes: tuple[int, ...] = ()
    """Hashes of all buckets, or empty."""
    address: Address | None = None
    """The sender's address, when it differs from the source of its packets."""
    boot_id: bytes = b""
    cursor: int = 0
    """In a reply: the bucket where the next request continues. In a request: the bucket to begin with."""
    position: SyncPosition | None = None
    """The cursor of a sync by pages."""
    observed: Address | None = None
    """The source address of the receiver's packets, when it differs from the address that the receiver claims."""
    receiver_claim: ReceiverClaim | None = None
    body: bytes = b""
    """Body of a call or its answer. The protocol does not read it."""
    bulk: tuple[bytes, ...] = ()
    """Unparsed rows, sections and vitals of a long stream message, in slices for `item_parser.parse`."""
    offer: Delta | None = None
    batch: DeltaBatch | None = None
    arc: bytes | None = None
    """The receiver relays `batch` to the members between itself and this id."""
    held: tuple[int, ...] = ()
    """Numbers of the sender's latest batches, newest first."""
    missed: tuple[int, ...] = ()
    """Numbers of the batches that the sender asks for."""


NO_ITEMS = Items()


class Ping(NamedTuple):
    """Asks the target for an ack, and carries the sender's status of the target."""

    request: int
    sender: SenderClaim
    flags: int
    summary: Summary
    target: bytes
    target_generation: int
    target_rank: Rank
    target_incarnation: int
    vitals: bytes
    items: Items

    @property
    def target_claim(self) -> LivenessClaim:
        """The sender's claim about the target."""
        return LivenessClaim(self.target, self.target_generation, self.target_incarnation, self.target_rank)


class Ack(NamedTuple):
    """Answers a ping, with the sender's generation and incarnation."""

    request: int
    sender: SenderClaim
    flags: int
    summary: Summary
    vitals: bytes
    items: Items


class PingRequest(NamedTuple):
    """Asks a relay to ping another node, and to answer within `wait_ms`."""

    request: int
    sender: SenderClaim
    target: bytes
    target_generation: int
    to: Address
    wait_ms: int
    items: Items


class PlainMessage(NamedTuple):
    """A message that has only the common header and items. The class is its type; unused header fields are 0."""

    request: int
    sender: SenderClaim
    flags: int
    items: Items


class Nack(PlainMessage):
    """A relay's answer: the target did not answer the relay's ping."""

    __slots__ = ()


class NotMe(PlainMessage):
    """The reply to a ping whose target id is not the id of the node that received it."""

    __slots__ = ()


class Gossip(PlainMessage):
    """Carries rows and sections, and expects no reply."""

    __slots__ = ()


class Sync(PlainMessage):
    """Compares tables by bucket hashes. With the flag JOINING, asks for everything."""

    __slots__ = ()


class Synced(PlainMessage):
    """The reply to a Sync: the rows of the buckets that differ; for a joining node also sections and vitals."""

    __slots__ = ()


class Page(PlainMessage):
    """One datagram of a sync without TCP: the sender's hashes and next rows, and the position from which it asks.

    It is padded to the length that the reply may have. The flag JOINING has the meaning that it has in a Sync.
    """

    __slots__ = ()


class Paged(PlainMessage):
    """The reply to a Page: the next rows and sections. The last reply of a sync has no position."""

    __slots__ = ()


class SyncRefusal(PlainMessage):
    """Refuses a sync or pull. For a sync, it names members to ask instead."""

    __slots__ = ()


class Push(PlainMessage):
    """Sends rows and sections that the receiver lacks, as a sync has shown."""

    __slots__ = ()


class Pushed(PlainMessage):
    """Confirms a push."""

    __slots__ = ()


class Pull(PlainMessage):
    """Asks for sections."""

    __slots__ = ()


class Pulled(PlainMessage):
    """The requested sections that the sender has."""

    __slots__ = ()


class CallRequest(PlainMessage):
    """A call of the sender's agent to the receiver's agent, in `items.body`."""

    __slots__ = ()


class CallReply(PlainMessage):
    """The reply to a CallRequest, with the same request id."""

    __slots__ = ()


Message = Ping | Ack | PingRequest | PlainMessage
