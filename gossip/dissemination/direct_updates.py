"""Direct updates: each version of a section that changes often reaches every member once.

Gossip has every node retransmit every version 8 to 16 times. Here the section's owner makes a delta (see `deltas`),
which travels in a batch (see `batches`). In the simplest case, the owner sends its own batch to every member. If the
cluster is too large or too busy for that, the delta shares a batch with those of other owners (see `collector`).

Releases before 0.9 cannot read batches. Without `uses_batches`, an owner sends whole sections, and waits for its turn
where it would otherwise use a collector.

Pings and acks *advertise* the versions of the last updates that their sender has heard, and a member that lacks such a
version pulls it. That also reaches members whose UDP is blocked. Anti-entropy repairs the rest.

Changes coalesce while their owner waits for its rate limits. A version gets its number only when it is sent. Otherwise
each sync would find a difference at every busy owner, and spread it by gossip.

Waking up for each datagram costs a receiver CPU time. So owners that have just heard an update hold their claims until
one gossip tick after it, and then send together. Workers are not held, because requests follow them.
"""

from __future__ import annotations

from itertools import islice

from ..state.core import Core
from ..state.member_entry import NEVER
from ..state.rate_limits import LeakyBucket, put_bounded
from ..values.effects import ChangeKind, Purpose, Token
from ..values.member import SECTION_LIMIT, Address, Section, SectionKind, State
from ..wire import codec as wire
from ..wire import items
from ..wire.frames import DATAGRAM_BYTES, PAYLOAD_BYTES, UDP_HEADERS
from ..wire.messages import Advert, Delta, DeltaBatch, Head, Message, SectionItem, SenderClaim, Update
from .batches import Batches
from .broadcast import LARGEST_SPREAD, MAX_FANOUTS
from .collector import Collector, Offers
from .deltas import DeltaReader, delta_of
from .sections import TIMER_ROUNDING, Sections

# Limit of members for a fan-out. Each takes an entry in the neighbour (ARP) table, which holds 1024 on Linux.
MAX_MEMBERS = 512
# Limit of fan-outs a second in the whole cluster, because each of them wakes every member.
UPDATES_A_SECOND = 40
# A cluster is busy when its updates are this many seconds ahead of that rate. A shorter burst needs no collector.
_BUSY_SECONDS = 0.5
# A sender's byte budget is that of its gossip ticks, times the number of these groups of members.
_MEMBERS_A_BUDGET = 100
# Seconds of its budget that a sender may use in advance, so that a claim does not hold back its worker's publication.
_BURST_SECONDS = 2.0
# A fan-out pauses after this many datagrams, so that probes get their turn and socket buffers drain.
_SLICE, _SLICE_SECONDS = 32, 0.02
# With two adverts in a packet, a member misses an update and both its repetitions once in 8000 times at 5 % loss.
_ADVERTS = 2
# Bytes of a packet beside its header and an IPv6 address. This exceeds `LARGEST_SPREAD` by more than DEFLATE can add.
_UPDATES_ROOM = PAYLOAD_BYTES - wire.HEADER_BYTES - len(items.pack_address(("::", 1)))


class DirectUpdates:
    """Sends this node's updates within its rate limits, and merges those of other nodes."""

    def __init__(self, core: Core, sections: Sections) -> None:
        self._core = core
        self._sections = sections
        self.uses_batches: bool = False
        self._batches = Batches(core)
        self.collector: Collector = Collector(core, self._batches)
        self._offers = Offers(core, sections, self.collector)
        self._deltas = DeltaReader(core, sections)
        self._timers: list[float] = []
        """The times of the pending timers, earliest first."""
        self._sent_at = NEVER
        self._budget = LeakyBucket()
        """The bytes of this node's fan-outs."""
        self._cluster_load = LeakyBucket()
        """The updates of other nodes, at `UPDATES_A_SECOND`."""
        self._tick_ends = self._held_until = NEVER
        """When owners next send their claims together, and the time for which this node's unsent sections wait."""
        self._body = b""
        self._receivers: list[Address] = []
        """The members that still have to get the items in `_body`."""
        self._adverts: dict[tuple[bytes, int], tuple[float, bytes]] = {}
        """The time and the packed advert of the last updates, by node id and kind."""

    def accepts(self, payload: bytes) -> bool:
        """Returns True if `publish` can send this payload."""
        if self.uses_batches:
            return self._core.table.size > 1 and len(payload) <= SECTION_LIMIT
        if not 1 < self._core.table.size <= MAX_MEMBERS:
            return False
        return len(payload) <= LARGEST_SPREAD or _packed([Update(0, 0, payload)], LARGEST_SPREAD) is not None

    def publish(self, kind: int, payload: bytes, now: float) -> None:
        """Sets a section of this node. It is shown here at once, and sent as soon as the rate limits allow."""
        me = self._core.me
        held = me.offered.get(kind) or me.sections.get(kind)
        if (shown := me.unsent.get(kind, held)) is not None and shown.payload == payload:
            return
        version = 1 if held is None else held.version + 1
        me.unsent = {**me.unsent, kind: Section(me.claim.generation, version, items.digest_of(payload), payload)}
        self._core.report_change(me.node_id, ChangeKind.SECTION, kind)
        if kind != SectionKind.CLAIMS:
            self._held_until = NEVER
        elif not self._timers:
            self._held_until = self._tick_ends
        self._send_unless_sending(now)

    def send_due(self, now: float) -> None:
        """Handles the timer."""
        del self._timers[:1]
        self._send(now)

    def on_offer_timer(self, token: Token, now: float) -> None:
        self._offers.on_timer(token, now)
        self._send_unless_sending(now)

    def _send_unless_sending(self, now: float) -> None:
        if self._core.me.unsent and not self._receivers:
            self._send(now)

    def _send(self, now: float) -> None:
        """Begins an update if one is due, sends the next slice of a fan-out, and sets the timer for what is left."""
        core = self._core
        if self._ready() and not self._receivers and now >= self._due(now) and not core.checking_identity:
            self._begin(now)
        for address in self._receivers[:_SLICE]:
            self._batches.send(self._body, address)
        del self._receivers[:_SLICE]
        if self._receivers:
            self._wake_within(_SLICE_SECONDS, now)
        elif self._ready():
            self._wake_within(max(self._due(now) - now, _SLICE_SECONDS), now)

    def _wake_within(self, seconds: float, now: float) -> None:
        if not self._timers or now + seconds + TIMER_ROUNDING < self._timers[0]:
            self._timers.insert(0, now + seconds)
            self._core.wake(Purpose.UPDATE, seconds)

    def _ready(self) -> dict[int, Section]:
        """Returns the unsent sections, oldest first, except those whose base is still on its way to the members."""
        return {kind: unsent for kind, unsent in self._core.me.unsent.items() if kind not in self._offers}

    def _needs_collector(self, now: float) -> bool:
        return (
            self._core.table.size > MAX_MEMBERS
            or self._cluster_load.level(now) > _BUSY_SECONDS
            or self._budget.level(now) > _BURST_SECONDS
        )

    def _due(self, now: float) -> float:
        """Returns the earliest time of the next update."""
        earliest = self._sent_at + 1 / UPDATES_A_SECOND
        if not self.uses_batches:
            # A busy cluster causes a delay of at most one turn of every member, so no member can silence the others.
            my_turn = min(self._cluster_load.empty_at, self._sent_at + self._round_seconds())
            return max(earliest, self._held_until, my_turn, self._budget.empty_at - _BURST_SECONDS)
        if self._needs_collector(now):
            return earliest
        return max(earliest, self._held_until)

    def _round_seconds(self) -> float:
        return self._core.table.size / UPDATES_A_SECOND

    def _fan_out_seconds(self) -> float:
        return min(self._core.table.size, MAX_MEMBERS) // _SLICE * _SLICE_SECONDS

    def _begin(self, now: float) -> None:
        self._sent_at = now
        if not self.uses_batches:
            self._send_whole_sections(now)
        elif self._needs_collector(now):
            for delta in self._take_deltas():
                self._offers.offer(delta, now)
        else:
            batch = DeltaBatch(self._core.rng.getrandbits(32), self._core.me.node_id, self._take_deltas())
            self._batches.keep(batch)
            self._batches.announce(batch, now + self._fan_out_seconds())
            for delta in batch.deltas:
                self._sections.settle_offered(delta.kind, now)
                self._advertise(delta.advert, now)
            self._fan_out(self._batches.with_held(items.pack_batch(batch), now), now)

    def _take_deltas(self) -> tuple[Delta, ...]:
        """Takes the unsent sections whose deltas fit one batch, and returns these deltas."""
        me = self._core.me
        deltas = [delta_of(me.node_id, kind, me.sections.get(kind), unsent) for kind, unsent in self._ready().items()]
        del deltas[len(wire.fitting_prefix(map(items.pack_delta, deltas), items.BATCH_BYTES)) :]
        for delta in deltas:
            self._sections.set_offered(delta.kind, me.unsent[delta.kind])
        return tuple(deltas)

    def _send_whole_sections(self, now: float) -> None:
        """Stores and sends the unsent sections that fit one datagram."""
        core = self._core
        adverts = self.adverts(PAYLOAD_BYTES, now)
        updates = [Update(kind, unsent.version, unsent.payload) for kind, unsent in self._ready().items()]
        if not self.accepts(updates[0].payload):  # it was accepted before an older member joined
            self._sections.publish(updates[0].kind, updates[0].payload, now)
            return
        while (packed := _packed(updates)) is None:
            updates.pop()
        for kind, _, payload in updates:
            self._advertise(_advert(core.me.node_id, kind, self._sections.set_own(kind, payload, now)), now)
        free_bytes = PAYLOAD_BYTES - len(core.message(wire.GOSSIP, (packed,)))
        self._fan_out(packed + b"".join(wire.fitting(adverts, free_bytes)), now)

    def _fan_out(self, body: bytes, now: float) -> None:
        """Addresses these items to every member, and charges them to the budget."""
        core, table = self._core, self._core.table
        # Each owner begins at its own place in the ring, so that simultaneous updates reach a member one by one.
        # Suspects are left out: datagrams to a machine without power stay in the send buffer until ARP gives up.
        members = islice(table.entries(table.living.after(core.me.node_id)), MAX_MEMBERS)
        addresses = (entry.claim.address for entry in members if entry.shown is State.ALIVE)
        self._body, self._receivers = body, list(dict.fromkeys(filter(None, addresses)))
        cost = len(self._receivers) * (len(core.message(wire.GOSSIP, (body,))) + core.frames.overhead + UDP_HEADERS)
        self._budget.add(cost / self._bytes_a_second(), now)

    def _bytes_a_second(self) -> float:
        settings = self._core.settings
        groups = min(max(self._core.table.size / _MEMBERS_A_BUDGET, 1), MAX_FANOUTS)
        return groups * settings.fanout * DATAGRAM_BYTES / settings.gossip_tick

    def receive(self, message: Message, now: float) -> None:
        """Handles the items of a living member's message that belong to direct updates."""
        found, sender = message.items, message.sender
        for update in found.updates:
            self._merge_whole_section(sender, update, now)
        if found.offer and found.offer.node_id == sender.node_id:
            self.collector.collect(found.offer, now)
        if found.batch and self._batches.keep(found.batch):
            if found.arc:
                self._batches.relay(found.batch, found.arc, now)
            self._merge_batch(found.batch, sender.node_id, now)
        if found.held:
            self._batches.ask_for_missed(message, now)
        if found.missed:
            self._batches.repeat(message, now)

    def _merge_whole_section(self, sender: SenderClaim, update: Update, now: float) -> None:
        section = Section(sender.generation, update.version, items.digest_of(update.payload), update.payload)
        if self._sections.merge(SectionItem(sender.node_id, update.kind, section), now, relay=False):
            self._count_updates(1, now, limit=self._round_seconds())
            self._advertise(_advert(sender.node_id, update.kind, section), now)

    def _merge_batch(self, batch: DeltaBatch, sender: bytes, now: float) -> None:
        me = self._core.me.node_id
        new = [delta for delta in batch.deltas if delta.node_id != me and self._deltas.merge(delta, sender, now)]
        # Only a batch with something new is announced. Otherwise members could pass an old batch around for ever.
        if owners := {delta.node_id for delta in new}:
            sent_at = now
            if owners == {batch.origin}:
                sent_at += self._fan_out_seconds()
            self._batches.announce(batch, sent_at)
            self._count_updates(len(owners), now, limit=2 * _BUSY_SECONDS)
        for delta in new[-_ADVERTS:]:
            self._advertise(delta.advert, now)
        self._offers.on_batch(batch, now)
        self._send_unless_sending(now)

    def _count_updates(self, count: int, now: float, *, limit: float) -> None:
        self._cluster_load.add(count / UPDATES_A_SECOND, now, limit)
        if now >= self._tick_ends - _SLICE_SECONDS:
            self._tick_ends = now + self._core.settings.gossip_tick

    def _advertise(self, advert: Advert, now: float) -> None:
        put_bounded(self._adverts, (advert.node_id, advert.head.kind), (now, items.pack_advert(advert)), _ADVERTS)

    def adverts(self, free_bytes: int, now: float) -> list[bytes]:
        """Returns the batch numbers and adverts that fit. Once the table is quiet, its hash reveals a loss instead."""
        if not self._adverts:
            return []
        since = now - self._core.quiet_seconds()
        self._adverts = {key: advert for key, advert in self._adverts.items() if advert[0] > since}
        adverts = [packed for _, packed in self._adverts.values()]
        return wire.fitting([self._batches.held(free_bytes, now), *adverts], free_bytes)


def _advert(node_id: bytes, kind: int, section: Section) -> Advert:
    return Advert(node_id, section.generation, Head(kind, section.version, section.digest))


def _packed(updates: list[Update], room: int = _UPDATES_ROOM) -> bytes | None:
    """Returns the item with these updates; None if it is larger than `room`."""
    packed = items.pack_updates(updates)
    return packed if packed is not None and len(packed) <= room else None
