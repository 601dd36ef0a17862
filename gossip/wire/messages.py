"""Messages between nodes, as values. `codec` decodes them, so every field has its type and range.

Over UDP: Ping, Ack, PingRequest, Nack, NotMeReply, GossipMessage, and SyncPageRequest -> SyncPageReply where TCP is
blocked. Over TCP, one request and one reply per connection: SyncRequest -> SyncReply or SyncRefusal,
PushRequest -> PushReply, PullRequest -> PullReply or SyncRefusal, Ping -> Ack, CallRequest -> CallReply.

`engine/dispatch` passes each message to the part that handles it.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ..values.member import Address, MemberStatus, Rank, Section

ANY_NODE_ID = bytes(16)
"""The target of a ping to an address whose node id is not known, such as a seed's."""


class MessageFlag:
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


class SectionVersion(NamedTuple):
    """The version of one kind of a node's published data. Versions start again when the node restarts."""

    kind: int
    version: int
    digest: bytes


def merge_section_versions(
    stored: tuple[SectionVersion, ...], received: tuple[SectionVersion, ...]
) -> tuple[SectionVersion, ...]:
    """Returns the newest version of each section, sorted by kind."""
    return tuple({version.kind: version for version in sorted(stored + received)}.values())


class MemberRow(NamedTuple):
    """A member's status and the versions of its sections, as they are sent in gossip and syncs."""

    status: MemberStatus
    section_versions: tuple[SectionVersion, ...] = ()
    """Sorted by kind."""


class SenderStatus(NamedTuple):
    """The id, generation and incarnation of a message's sender, from the header of every message."""

    node_id: bytes
    generation: int
    incarnation: int


class TableSummary(NamedTuple):
    """Hashes of the sender's member table, and the version of its record section. Every ping and ack has one."""

    record_version: int
    """0 when the sender has no record yet."""
    record_digest: bytes
    table_hash: int
    bucket: int
    bucket_hash: int


class SectionItem(NamedTuple):
    """A node's published payload (section) in a message, with the id of that node."""

    node_id: bytes
    kind: int
    section: Section


class VitalsItem(NamedTuple):
    """Relayed vitals (load figures) of a node other than the sender.

    They stay packed until they are read, which is safe because every bit pattern is valid.
    """

    node_id: bytes
    generation: int
    age: float
    """Seconds since the vitals were measured."""
    packed: bytes


class WantedSection(NamedTuple):
    """A request for one payload that a node has published. Any version at least as new is accepted."""

    node_id: bytes
    generation: int
    kind: int
    version: int


class SectionUpdate(NamedTuple):
    """A new version of the sender's own published data. The receiver does not relay it."""

    kind: int
    version: int
    payload: bytes


class SectionAdvert(NamedTuple):
    """A notice that the sender has this version of a node's published data, in case the receiver missed it."""

    node_id: bytes
    generation: int
    section_version: SectionVersion


class SectionDelta(NamedTuple):
    """An incremental update of a node's published data: the new version, compressed against the previous one."""

    node_id: bytes
    generation: int
    kind: int
    version: int
    digest: bytes
    body: bytes

    @property
    def advert(self) -> SectionAdvert:
        return SectionAdvert(self.node_id, self.generation, SectionVersion(self.kind, self.version, self.digest))


class DeltaBatch(NamedTuple):
    """Section deltas that are sent together in one datagram, identified by a random batch number."""

    number: int
    origin: bytes
    """The node that made the batch: a collector, which bundles other nodes' deltas, or the deltas' owner."""
    deltas: tuple[SectionDelta, ...]
    queued_seconds: float = 0.0
    """Seconds that the oldest update waited before this batch was sent."""


class SyncPosition(NamedTuple):
    """The cursor of a sync over UDP: the last row or section that was sent (see `datagram_sync`)."""

    phase: int = 0
    node_id: bytes = ANY_NODE_ID
    kind: int = 0

    @property
    def is_start(self) -> bool:
        return not self.phase and self.node_id == ANY_NODE_ID


class ReceiverStatus(NamedTuple):
    """The receiver's own status as the sender of an ack has it. It tells the receiver that it is suspected."""

    generation: int
    incarnation: int
    rank: Rank
    refused: bool
    """True if the receiver's machine refused the TCP connection of an accuser."""


class MessageItems(NamedTuple):
    """The optional contents of a message, which follow its header and fixed fields."""

    rows: tuple[MemberRow, ...] = ()
    ages: tuple[tuple[bytes, int], ...] = ()
    """Pairs of node id and seconds since that node died or left, for the dead and left nodes in `rows`."""
    sections: tuple[SectionItem, ...] = ()
    vitals: tuple[VitalsItem, ...] = ()
    wants: tuple[WantedSection, ...] = ()
    unknown_count: int = 0
    """Number of items with a type that this version does not know."""
    adverts: tuple[SectionAdvert, ...] = ()
    updates: tuple[SectionUpdate, ...] = ()
    bucket_hashes: tuple[int, ...] = ()
    """The hash of each bucket of the sender's member table; empty if the message has none."""
    address: Address | None = None
    """The sender's address, when it differs from the source of its packets."""
    boot_id: bytes = b""
    cursor: int = 0
    """In a reply: the bucket where the next request continues. In a request: the bucket to begin with."""
    position: SyncPosition | None = None
    """The cursor of a sync over UDP: the last row or section that was sent."""
    observed_address: Address | None = None
    """The source address of the receiver's packets, when it differs from the receiver's advertised address."""
    receiver_status: ReceiverStatus | None = None
    body: bytes = b""
    """The body of a call between agents, or of its reply. Gossip does not interpret it."""
    unparsed_slices: tuple[bytes, ...] = ()
    """Unparsed rows, sections and vitals of a long stream message, in slices for `item_parser.parse_items`."""
    offer: SectionDelta | None = None
    batch: DeltaBatch | None = None
    arc_end: bytes | None = None
    """The receiver must relay `batch` to the members whose ids lie between its own id and this one."""
    held_batches: tuple[int, ...] = ()
    """Numbers of the latest delta batches that the sender has, newest first."""
    missed_batches: tuple[int, ...] = ()
    """Numbers of the delta batches that the sender has missed, and requests."""


NO_ITEMS = MessageItems()


class Ping(NamedTuple):
    """Asks the target for an ack, and carries the sender's status of the target."""

    request_id: int
    sender: SenderStatus
    flags: int
    summary: TableSummary
    target: bytes
    target_generation: int
    target_rank: Rank
    target_incarnation: int
    vitals: bytes
    items: MessageItems

    @property
    def target_status(self) -> MemberStatus:
        """The status that the sender has stored for the ping's target."""
        return MemberStatus(self.target, self.target_generation, self.target_incarnation, self.target_rank)


class Ack(NamedTuple):
    """Answers a ping, with the sender's generation and incarnation."""

    request_id: int
    sender: SenderStatus
    flags: int
    summary: TableSummary
    vitals: bytes
    items: MessageItems


class PingRequest(NamedTuple):
    """Asks a relay to ping another node, and to answer within `wait_ms`."""

    request_id: int
    sender: SenderStatus
    target: bytes
    target_generation: int
    target_address: Address
    wait_ms: int
    items: MessageItems


class PlainMessage(NamedTuple):
    """A message that has only the common header and items. The class is its type; unused header fields are 0."""

    request_id: int
    sender: SenderStatus
    flags: int
    items: MessageItems


class Nack(PlainMessage):
    """A relay's answer: the target did not answer the relay's ping."""

    __slots__ = ()


class NotMeReply(PlainMessage):
    """The reply to a ping whose target id is not the id of the node that received it."""

    __slots__ = ()


class GossipMessage(PlainMessage):
    """Spreads updates about members, such as statuses and published data. It gets no reply."""

    __slots__ = ()


class SyncRequest(PlainMessage):
    """Starts a sync by sending hashes of the sender's member table. With the flag JOINING, asks for everything."""

    __slots__ = ()


class SyncReply(PlainMessage):
    """The reply to a sync: the statuses in the differing parts of the table, or all data for a joining node."""

    __slots__ = ()


class SyncPageRequest(PlainMessage):
    """One datagram of a sync without TCP: the sender's hashes and next rows, and the position from which it asks.

    It is padded to the length that the reply may have. The flag JOINING has the meaning that it has in a SyncRequest.
    """

    __slots__ = ()


class SyncPageReply(PlainMessage):
    """One datagram of member data in a sync over UDP. The last reply of a sync has no `position`."""

    __slots__ = ()


class SyncRefusal(PlainMessage):
    """A busy node's refusal of a sync or download. For a sync, it names members to ask instead."""

    __slots__ = ()


class PushRequest(PlainMessage):
    """Uploads the member statuses and published data that a sync has shown the receiver to lack."""

    __slots__ = ()


class PushReply(PlainMessage):
    """Acknowledges that a peer's upload of member data (a push) has arrived."""

    __slots__ = ()


class PullRequest(PlainMessage):
    """Asks a peer over TCP for members' published data (sections) that the sender lacks."""

    __slots__ = ()


class PullReply(PlainMessage):
    """The reply to a download request (a pull): the requested member data that the sender has."""

    __slots__ = ()


class CallRequest(PlainMessage):
    """A request from one agent to another over TCP. Its content is in `items.body`."""

    __slots__ = ()


class CallReply(PlainMessage):
    """One agent's reply to another agent's request (a call). It repeats the request id."""

    __slots__ = ()


Message = Ping | Ack | PingRequest | PlainMessage
