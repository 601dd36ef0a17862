"""The state that all parts of a node share, and the few operations that all of them need.

Each `Node` has one `Core`. The parts (`broadcast`, `member_updater`, `refutation`, `sections`, `join` ...) append
effects to it; `Node` returns these at the end of each input.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from random import Random

from ..values.address import address_text
from ..values.effects import Ask, Changed, ChangeKind, Effect, Note, Outcome, Purpose, Send, Token, Wake
from ..values.errors import WireError
from ..values.histogram import Histogram
from ..values.member import Address, Identity, LivenessClaim, Rank, SectionKind, State
from ..values.settings import Settings
from ..values.timing import spread_time
from ..wire import codec as wire
from ..wire import items
from ..wire.frames import Frames
from ..wire.messages import Flag, Message, Row, SenderClaim, Summary
from .address_conflicts import SharedAddresses
from .member_entry import NEVER, Entry, RoundTrip
from .member_table import Table
from .rate_limits import NewMemberLimits, put_bounded

# Seconds for which the table counts as young after it gained a member. A young table syncs as soon as hashes differ, so
# nodes that start together soon know each other.
YOUNG_SECONDS = 10.0
# A table is quiet when it has not changed for this multiple of `spread_time`. By then, gossip has delivered all news.
QUIET_SPREADS = 2
# Limit of the members in `recent`. `prober` prefers relays heard within 10 s, and fewer members than this probe a node
# in that time.
_MAX_RECENT = 32
_NO_RECORD = (0, bytes(8))
_REQUEST_BITS = 64
# Limit of the local health: deadlines become at most nine times as long. A slower node has practically stopped.
_WORST_HEALTH = 8


class LocalHealth:
    """Lifeguard's local health multiplier, which grows while this node is slow; and this node's isolation."""

    def __init__(self) -> None:
        self.score: int = 0
        self.last_contact: float | None = None
        """Time when the last valid packet arrived; None before the first."""
        self.isolated: bool = False

    @property
    def stretch(self) -> int:
        """Factor for the probe interval and its deadlines."""
        return 1 + self.score

    def worsen(self, by: int = 1) -> None:
        """Raises the multiplier after a refutation, a late event loop, or missing nacks. `by` may be negative."""
        self.score = min(_WORST_HEALTH, max(0, self.score + by))

    def improve(self) -> None:
        """Lowers the multiplier, after a probe that was answered."""
        self.score = max(0, self.score - 1)

    def note_contact(self, now: float) -> bool:
        """Records a valid packet. Returns True if it ends isolation."""
        self.last_contact = now
        ended, self.isolated = self.isolated, False
        return ended

    def silence(self, now: float) -> float:
        """Returns the seconds since the last valid packet; 0 for a node that never received one."""
        return 0.0 if self.last_contact is None else now - self.last_contact

    def check_isolation(self, now: float, shortest: float) -> bool:
        """Marks this node as isolated after `shortest` seconds without a packet. Returns True if it was not before."""
        began = not self.isolated and self.silence(now) >= shortest
        self.isolated = self.isolated or began
        return began


class Core:
    """The state that all parts share, and the list of effects."""

    def __init__(  # noqa: PLR0913 - the arguments of `Node`
        self,
        identity: Identity,
        settings: Settings,
        rng: Random,
        frames: Frames,
        *,
        advertise: Address,
        now: float,
    ) -> None:
        self.identity = identity
        self.settings = settings
        self.rng = rng
        self.frames = frames
        self.table: Table = Table(settings.reap_after)
        self.health: LocalHealth = LocalHealth()
        self.admission: NewMemberLimits = NewMemberLimits(settings.max_members)
        self.counters: Counter[str] = Counter()
        self.changes: Counter[ChangeKind] = Counter()
        """Number of changes in how members are shown, by kind; changes of this node included."""
        self.round_trips: Histogram = Histogram()
        """Seconds from each direct ping to its ack."""
        self.recent: dict[bytes, None] = {}
        """The members heard last; the latest is at the end."""
        self.joining = False
        """True from the command to join until the first complete sync."""
        self.is_loading = False
        """True between the pages of the first sync. Meanwhile this node takes part in no other sync (see `join`)."""
        self.leaving = False
        self.checking_identity = False
        """True while gossip waits for the identity check (see `refutation`)."""
        self.stale = False
        """True after a long absence: until a sync, this node sends no rows about others (see `pause_recovery`)."""
        self.accuse_after = NEVER
        """Time before which this node accuses nobody. A pause sets it, and a complete sync clears it."""
        self.restart_seen_at = NEVER
        """Time when a member last appeared with a new generation."""
        self.rtt: RoundTrip | None = None
        """Round-trip time to the members that answered recently."""
        self.sends_address: bool = False
        """True when a peer saw this node's packets come from an unexpected address (NAT, or the other IP family).

        Then every packet carries the advertised address.
        """
        self.seen_at: Address | None = None
        """The source address that a peer last saw on this node's packets, if it is not the advertised address."""
        self.first_incarnation: int = 0
        """The incarnation at which each generation of this node begins."""
        self._shared_addresses = SharedAddresses()
        self._out: list[Effect] = []
        self._bucket = rng.randrange(items.BUCKETS)
        claim = LivenessClaim(identity.node_id, identity.generation, 0, Rank.ALIVE, advertise)
        self.me: Entry = Entry(Row(claim), State.ALIVE, now)
        self.table.add(self.me, now)

    def start(self, now: float) -> None:
        """Resets the timestamps of this node's entry and of the table to the time when the node starts."""
        self.me.shown_at = self.me.since = now
        self.table.changed_at = now

    @property
    def sender_claim(self) -> SenderClaim:
        claim = self.me.row.claim
        return SenderClaim(claim.node_id, claim.generation, claim.incarnation)

    @property
    def address(self) -> Address:
        """The advertised address of this node."""
        claimed = self.me.row.claim.address
        assert claimed is not None  # noqa: S101 - set by the constructor and never removed
        return claimed

    def take_effects(self) -> list[Effect]:
        """Returns the collected effects in order, and empties the list."""
        out, self._out = self._out, []
        return out

    def note_sender(self, node_id: bytes) -> None:
        """Adds the sender of a packet to `recent`. Skips this node's own id (a clone), which must not be a relay."""
        if node_id != self.identity.node_id:
            put_bounded(self.recent, node_id, None, _MAX_RECENT)

    def check_address(self, sender: LivenessClaim, now: float) -> None:
        """Logs it if the sender of a message shares its address with another running node."""
        me = self.me.row.claim  # this node never hears itself, so it takes a turn before each sender with its address
        for each in (me, sender) if sender.address == me.address else (sender,):
            if (other := self._shared_addresses.heard(each, now)) is not None and each.address is not None:
                where, hint = address_text(each.address), "give each of the two machines an address of its own"
                self.note("node.address_conflict", node=each.node_id.hex(), other=other.hex(), address=where, hint=hint)

    def record_answer(self, node_id: bytes, address: Address) -> None:
        """Records that a member answered this node at this address."""
        if self.table.get(node_id) is not None:
            self.table.edit(node_id).reached = address

    def record_observed(self, seen: Address | None) -> None:
        """Handles a peer's report that this node's packets come from `seen`, not from the address in its table.

        If `seen` is the advertised address, the peer has stored a wrong one, for example of the other IP family. This
        node must then send its address too, because table hashes do not cover addresses.
        """
        if seen is not None:
            self.sends_address = True
            if seen != self.address:
                self.seen_at = seen

    def emit(self, effect: Effect) -> None:
        self._out.append(effect)

    def send(self, payload: bytes, to: Address) -> None:
        self._out.append(Send(self.frames.wrap(payload, to), to))

    def ask(self, token: Token, to: Address, payload: bytes, within: float) -> None:
        """Sends one request over TCP."""
        self._out.append(Ask(token, to, self.stream_frame(payload, to), within))

    def stream_frame(self, payload: bytes, to: Address) -> bytes:
        """Appends this node's advertised address to a TCP request or reply, and returns the frame."""
        return self.frames.wrap_stream(payload + items.pack_address(self.address), to)

    def decode_reply(self, outcome: Outcome) -> Message | None:
        """Decodes the reply to a TCP request. Returns None if the request failed or the reply is invalid."""
        if not isinstance(outcome, bytes):
            return None
        try:
            return wire.decode(self.frames.unwrap(outcome))
        except WireError:
            self.count("replies refused")
            return None

    def wake(self, purpose: Purpose, after: float, key: bytes = b"", number: int = 0) -> None:
        self._out.append(Wake(Token(purpose, key, number), max(after, 0.0)))

    def report_change(
        self, node_id: bytes, what: ChangeKind, section: int | None = None, *, again: bool = False
    ) -> None:
        self.changes[what] += 1
        self._out.append(Changed(node_id, what, section, again))

    def note(self, event: str, **fields: str | float) -> None:
        self._out.append(Note(event, fields))

    def count(self, what: str) -> None:
        self.counters[what] += 1

    def count_refusal(self, what: str, reason: str, now: float, sender: bytes | None = None) -> None:
        """Counts an id or section that `admission` refused, and logs the refusals if a log event is due."""
        self.count(f"{what} refused: {reason}")
        if reasons := self.admission.take_log_text(now):
            source = {} if sender is None else {"sender": sender.hex()}
            self.note("members.refused", **source, reasons=reasons)

    def request_id(self) -> int:
        """Returns a random request id. A reply that repeats the id proves that its sender received the request."""
        return self.rng.getrandbits(_REQUEST_BITS)

    def quiet_seconds(self) -> float:
        return QUIET_SPREADS * spread_time(self.settings, self.table.size)

    def is_young(self, now: float) -> bool:
        return now - self.table.grown_at < YOUNG_SECONDS

    def message(self, kind: int, body: Iterable[bytes] = (), request: int = 0, flags: int = 0) -> bytes:
        """Returns a message that consists of the common header and items."""
        return wire.message(kind, self.sender_claim, (self.address_item(), *body), request, flags)

    def shareable_entries(self) -> Iterable[Entry]:
        """Returns the entries that this node may send to others."""
        return (self.me,) if self.stale else self.table

    def address_item(self) -> bytes:
        """Returns the item with the advertised address, or nothing if packets arrive from that address anyway."""
        return items.pack_address(self.address) if self.sends_address else b""

    def header(self, kind: int, request: int, now: float, *, with_vitals: bool = True) -> bytes:
        """Packs the fixed part of a ping or ack, with the table hash and the hash of the next bucket in rotation.

        With `with_vitals`, the caller must append this node's vitals, if it has any.
        """
        table = self.table
        bucket = self._bucket = (self._bucket + 1) % len(table.buckets)
        quiet = self.quiet_seconds()
        flags = 0
        if now - table.changed_at >= quiet:
            flags |= Flag.QUIET_TABLE
        if now - table.bucket_changed_at[bucket] >= quiet:
            flags |= Flag.QUIET_BUCKET
        if self.is_young(now):
            flags |= Flag.YOUNG
        if with_vitals and self.me.vitals is not None:
            flags |= Flag.VITALS
        record = self.me.sections.get(SectionKind.RECORD)
        version, digest = _NO_RECORD if record is None else (record.version, record.digest)
        summary = Summary(version, digest, table.hash, bucket, table.buckets[bucket])
        return wire.pack_header(kind, request, self.sender_claim, flags, summary)

    def ping(self, target: LivenessClaim, request: int, now: float, *, with_vitals: bool = True) -> bytes:
        """Packs a ping that tells its target this claim about it. The caller may append items."""
        header = self.header(wire.PING, request, now, with_vitals=with_vitals)
        target_part = wire.pack_target(target.node_id, target.generation, target.rank, target.incarnation)
        vitals = self.me.vitals if with_vitals else None
        return b"".join((header, target_part, vitals or b"", self.address_item()))
