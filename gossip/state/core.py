"""The state that all parts of a node share, and the few operations that all of them need.

Each `Node` has one `NodeCore`. The parts (`broadcast`, `member_updater`, `refutation`, `sections`, `join` ...) do no
I/O. They append *effects* to the core: packets to send, timers to set, events to report. `Node` returns these to its
caller at the end of each call.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from random import Random

from ..values.address import address_text
from ..values.effects import Ask, Changed, ChangeKind, Effect, Note, Outcome, Purpose, Send, Token, Wake
from ..values.errors import WireError
from ..values.histogram import Histogram
from ..values.member import Address, Identity, MemberStatus, Rank, SectionKind, State
from ..values.settings import Settings
from ..values.timing import dissemination_time
from ..wire import codec as wire
from ..wire import items
from ..wire.frames import FrameCodec
from ..wire.messages import MemberRow, Message, MessageFlag, SenderStatus, TableSummary
from .address_conflicts import AddressConflictDetector
from .member_entry import NEVER, MemberEntry, RttEstimate
from .member_table import MemberTable
from .rate_limits import NewMemberLimits, put_bounded

# Seconds for which the member table counts as recently grown after it gained a member. During that time, a node
# exchanges tables with a peer as soon as their hashes differ, so nodes that start together soon know each other.
YOUNG_SECONDS = 10.0
# The member table is "quiet" when it has not changed for this multiple of `dissemination_time`. By then, gossip has
# delivered all updates.
QUIET_MULTIPLIER = 2
# Maximum number of members in `recent_senders`. The list is used to find members heard from in the last 10 s, and fewer
# members than this ping a node in that time.
_MAX_RECENT_SENDERS = 32
_NO_RECORD = (0, bytes(8))
_REQUEST_BITS = 64
# Maximum local health score (Lifeguard): probe timeouts grow to at most nine times their normal length. A slower node
# has practically stopped.
_MAX_HEALTH_SCORE = 8


class LocalHealth:
    """Tracks whether this node is slow (Lifeguard's local health multiplier) or receives no packets (isolated)."""

    def __init__(self) -> None:
        self.score: int = 0
        self.last_contact: float | None = None
        """Time when the last valid packet arrived; None before the first."""
        self.isolated: bool = False

    @property
    def multiplier(self) -> int:
        """Factor for the probe interval and its deadlines."""
        return 1 + self.score

    def raise_score(self, by: int = 1) -> None:
        """Raises the local health multiplier after a refutation, a late event loop, or missing nacks.

        A negative `by` lowers the multiplier.
        """
        self.score = min(_MAX_HEALTH_SCORE, max(0, self.score + by))

    def lower_score(self) -> None:
        """Lowers the local health multiplier by one step, after a successful probe."""
        self.score = max(0, self.score - 1)

    def record_contact(self, now: float) -> bool:
        """Records a valid packet. Returns True if it ends isolation."""
        self.last_contact = now
        ended, self.isolated = self.isolated, False
        return ended

    def seconds_since_contact(self, now: float) -> float:
        """Returns the seconds since the last valid packet; 0 for a node that never received one."""
        return 0.0 if self.last_contact is None else now - self.last_contact

    def check_isolation(self, now: float, timeout: float) -> bool:
        """Marks this node as isolated after `timeout` seconds without a packet. Returns True if isolation begins."""
        began = not self.isolated and self.seconds_since_contact(now) >= timeout
        self.isolated = self.isolated or began
        return began


class NodeCore:
    """The state that all parts of a gossip node share, and the effects (sends, timers, events) that they emit."""

    def __init__(  # noqa: PLR0913 - the arguments of `Node`
        self,
        identity: Identity,
        settings: Settings,
        rng: Random,
        frames: FrameCodec,
        *,
        advertise: Address,
        now: float,
    ) -> None:
        self.identity = identity
        self.settings = settings
        self.rng = rng
        self.frames = frames
        self.table: MemberTable = MemberTable(settings.reap_after)
        self.health: LocalHealth = LocalHealth()
        self.member_limits: NewMemberLimits = NewMemberLimits(settings.max_members)
        self.counters: Counter[str] = Counter()
        self.changes: Counter[ChangeKind] = Counter()
        """Number of reported membership changes, by kind, including changes of this node itself."""
        self.round_trips: Histogram = Histogram()
        """Seconds from each direct ping to its ack."""
        self.recent_senders: dict[bytes, None] = {}
        """Ids of the members from which packets arrived most recently, as an ordered set with the latest last."""
        self.is_joining = False
        """True from the command to join until this node has downloaded a peer's whole member table."""
        self.is_loading_table = False
        """True while a joining node downloads the member table in several parts. Other table exchanges wait meanwhile.
        """
        self.is_leaving = False
        self.is_checking_identity = False
        """True while this node checks whether another process uses its node id. Gossip is suspended meanwhile."""
        self.is_stale = False
        """True while the member table may be outdated, after a long pause of this process or a long silence.

        Meanwhile this node sends no statuses of other nodes. The state ends when it has exchanged tables with an
        up-to-date peer, or has been in contact with peers for `sync_interval`.
        """
        self.no_accusations_until = NEVER
        """Time before which this node suspects nobody.

        It is set after a pause of this process, and cleared once the member table has been refreshed from a peer.
        """
        self.restart_seen_at = NEVER
        """Time when a member last appeared with a new generation."""
        self.rtt: RttEstimate | None = None
        """Round-trip time to the members that answered recently."""
        self.sends_address: bool = False
        """True when a peer saw this node's packets come from an unexpected address (NAT, or the other IP family).

        Then every packet carries the advertised address.
        """
        self.observed_address: Address | None = None
        """The source address that a peer last saw on this node's packets, if it is not the advertised address."""
        self.first_incarnation: int = 0
        """The SWIM incarnation number that this node starts with, and returns to when its generation is raised."""
        self._address_conflicts = AddressConflictDetector()
        self._effects: list[Effect] = []
        self._summary_bucket = rng.randrange(items.BUCKETS)
        status = MemberStatus(identity.node_id, identity.generation, 0, Rank.ALIVE, advertise)
        self.me: MemberEntry = MemberEntry(MemberRow(status), State.ALIVE, now)
        self.table.add(self.me, now)

    def set_start_time(self, now: float) -> None:
        """Resets the timestamps of this node's entry and of the table to the time when the node starts."""
        self.me.state_changed_at = self.me.suspected_at = now
        self.table.changed_at = now

    @property
    def sender_status(self) -> SenderStatus:
        status = self.me.row.status
        return SenderStatus(status.node_id, status.generation, status.incarnation)

    @property
    def address(self) -> Address:
        """The advertised address of this node."""
        advertised = self.me.row.status.address
        assert advertised is not None  # noqa: S101 - set by the constructor and never removed
        return advertised

    def take_effects(self) -> list[Effect]:
        """Returns the collected effects in order, and empties the list."""
        out, self._effects = self._effects, []
        return out

    def record_sender(self, node_id: bytes) -> None:
        """Remembers that a packet came from this member. Recent senders are preferred for indirect probes.

        A sender with this node's own id is a clone. It is skipped, so that it is never asked to probe for this node.
        """
        if node_id != self.identity.node_id:
            put_bounded(self.recent_senders, node_id, None, _MAX_RECENT_SENDERS)

    def check_address_conflict(self, sender: MemberStatus, now: float) -> None:
        """Logs a warning if the sender of a message shares its address with another running node."""
        me = self.me.row.status
        # The detector looks for two nodes that take turns in sending from one address. This node gets no packets from
        # itself, so if the sender has this node's address, record a turn for this node first.
        statuses = (me, sender) if sender.address == me.address else (sender,)
        for status in statuses:
            other_id = self._address_conflicts.find_conflicting_node(status, now)
            if other_id is not None and status.address is not None:
                self.log_warning(
                    "node.address_conflict",
                    node=status.node_id.hex(),
                    other=other_id.hex(),
                    address=address_text(status.address),
                    hint="give each of the two machines an address of its own",
                )

    def record_reached_address(self, node_id: bytes, address: Address) -> None:
        """Records that a member answered this node at this address."""
        if self.table.get(node_id) is not None:
            self.table.get_for_update(node_id).reached_address = address

    def record_observed_address(self, observed: Address | None) -> None:
        """Handles a peer's report that this node's packets come from `observed`, not from the address it has stored.

        From now on, every packet carries this node's advertised address. That is needed even if `observed` is the
        advertised address: the peer has then stored a wrong one, and comparing member tables would not reveal that,
        because the hashes leave out addresses.
        """
        if observed is not None:
            self.sends_address = True
            if observed != self.address:
                self.observed_address = observed

    def emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def send_datagram(self, payload: bytes, to: Address) -> None:
        self._effects.append(Send(self.frames.wrap(payload, to), to))

    def send_tcp_request(self, token: Token, to: Address, payload: bytes, timeout: float) -> None:
        """Sends one request over TCP."""
        self._effects.append(Ask(token, to, self.build_stream_frame(payload, to), timeout))

    def build_stream_frame(self, payload: bytes, to: Address) -> bytes:
        """Appends this node's advertised address to a TCP request or reply, and returns the frame."""
        return self.frames.wrap_stream(payload + items.pack_address(self.address), to)

    def decode_reply(self, outcome: Outcome) -> Message | None:
        """Decodes the reply to a TCP request. Returns None if the request failed or the reply is invalid."""
        if not isinstance(outcome, bytes):
            return None
        try:
            return wire.decode_message(self.frames.unwrap(outcome))
        except WireError:
            self.count("replies refused")
            return None

    def set_timer(self, purpose: Purpose, after: float, key: bytes = b"", number: int = 0) -> None:
        self._effects.append(Wake(Token(purpose, key, number), max(after, 0.0)))

    def report_change(
        self, node_id: bytes, what: ChangeKind, section: int | None = None, *, again: bool = False
    ) -> None:
        self.changes[what] += 1
        self._effects.append(Changed(node_id, what, section, again))

    def log_warning(self, event: str, **fields: str | float) -> None:
        self._effects.append(Note(event, fields))

    def count(self, counter: str) -> None:
        self.counters[counter] += 1

    def count_refusal(self, what: str, reason: str, now: float, sender: bytes | None = None) -> None:
        """Counts a new node or a payload that a limit kept out of the member table.

        Logs a summary at most once a minute.
        """
        self.count(f"{what} refused: {reason}")
        if reasons := self.member_limits.take_limit_hits_log_text(now):
            source = {} if sender is None else {"sender": sender.hex()}
            self.log_warning("members.refused", **source, reasons=reasons)

    def new_request_id(self) -> int:
        """Returns a random request id. A reply that repeats the id proves that its sender received the request."""
        return self.rng.getrandbits(_REQUEST_BITS)

    def gossip_settling_seconds(self) -> float:
        """Returns how long the table must stay unchanged until gossip can be assumed to have delivered all updates."""
        return QUIET_MULTIPLIER * dissemination_time(self.settings, self.table.cluster_size)

    def has_grown_recently(self, now: float) -> bool:
        return now - self.table.grown_at < YOUNG_SECONDS

    def pack_message(self, kind: int, body: Iterable[bytes] = (), request_id: int = 0, flags: int = 0) -> bytes:
        """Packs a message from this node: the common header, its address if peers need that, then `body`."""
        return wire.pack_message(kind, self.sender_status, (self.own_address_item(), *body), request_id, flags)

    def shareable_entries(self) -> Iterable[MemberEntry]:
        """Returns the entries that this node may send: only its own if its table is stale after a long pause."""
        return (self.me,) if self.is_stale else self.table

    def own_address_item(self) -> bytes:
        """Returns this node's advertised address as a packet item, or b"" if peers can rely on the source address."""
        return items.pack_address(self.address) if self.sends_address else b""

    def pack_probe_header(self, kind: int, request_id: int, now: float, *, with_vitals: bool = True) -> bytes:
        """Packs the header of a ping or ack, with hashes by which the receiver can compare its member table.

        One hash covers the whole table. The other covers one part of it (a bucket), a different one in each call. With
        `with_vitals`, the caller must append this node's load figures, if it has any.
        """
        table = self.table
        bucket = self._summary_bucket = (self._summary_bucket + 1) % len(table.bucket_hashes)
        quiet = self.gossip_settling_seconds()
        flags = 0
        # Flag each hash that has not changed for so long that all gossip has arrived. If the receiver's hash differs
        # even so, an update was lost.
        if now - table.changed_at >= quiet:
            flags |= MessageFlag.QUIET_TABLE
        if now - table.bucket_changed_at[bucket] >= quiet:
            flags |= MessageFlag.QUIET_BUCKET
        if self.has_grown_recently(now):
            flags |= MessageFlag.YOUNG
        if with_vitals and self.me.vitals is not None:
            flags |= MessageFlag.VITALS
        record = self.me.sections.get(SectionKind.RECORD)
        version, digest = _NO_RECORD if record is None else (record.version, record.digest)
        summary = TableSummary(version, digest, table.hash, bucket, table.bucket_hashes[bucket])
        return wire.pack_probe_header(kind, request_id, self.sender_status, flags, summary)

    def pack_ping(self, target: MemberStatus, request_id: int, now: float, *, with_vitals: bool = True) -> bytes:
        """Packs a ping that tells the target which status this node has stored for it. The caller may append items."""
        header = self.pack_probe_header(wire.PING, request_id, now, with_vitals=with_vitals)
        target_part = wire.pack_ping_target(target.node_id, target.generation, target.rank, target.incarnation)
        vitals = self.me.vitals if with_vitals else None
        return b"".join((header, target_part, vitals or b"", self.own_address_item()))
