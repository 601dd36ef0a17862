"""Direct updates: the owner of a section that changes often sends each version once to every member.

Gossip has every node retransmit every version 8 to 16 times. A direct update costs each member one datagram, which
nobody relays or acknowledges. To repair a loss, updates, pings and acks *advertise* the versions of the last updates
that their sender has heard, and a member that lacks such a version pulls it. Anti-entropy repairs the rest.

Changes coalesce while their owner waits for its rate limits. A version gets its number only when it is sent. Otherwise
each sync would find a difference at every busy owner, and spread it by gossip.

Waking up for each datagram costs a receiver CPU time. So owners that have just heard an update hold their claims until
one gossip tick after it, and then send together, as a batch. Workers are not held, because requests follow them.

Used by `Node`, `membership/apply`, and by `prober` and `responder` for the adverts.
"""

from __future__ import annotations

from itertools import islice

from ..state.core import Core
from ..state.entry import NEVER
from ..state.rate_limits import put_bounded
from ..values.effects import ChangeKind, Purpose
from ..values.member import Address, Section, SectionKind, State
from ..wire import codec as wire
from ..wire import items
from ..wire.frames import DATAGRAM_BYTES, PAYLOAD_BYTES
from ..wire.messages import Advert, Head, SectionItem, SenderClaim, Update
from .broadcast import LARGEST_SPREAD, MAX_FANOUTS
from .sections import Sections

# Limit of members for direct updates. Each takes an entry in the neighbour (ARP) table, which holds 1024 on Linux.
MAX_MEMBERS = 512
# Limit of updates a second in the whole cluster, because every member must decode each of them.
UPDATES_A_SECOND = 40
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
        self._is_scheduled = False
        self._sent_at = NEVER
        self._budget_until = NEVER
        """Time until which the byte budget is used up (a leaky bucket)."""
        self._cluster_busy_until = NEVER
        """The same for the updates of other nodes, at `UPDATES_A_SECOND`."""
        self._batch_ends = self._held_until = NEVER
        """When the next batch is due, and when the one that this node's unsent sections have joined is."""
        self._packet = b""
        self._receivers: list[Address] = []
        """The members that still have to get `_packet`."""
        self._adverts: dict[tuple[bytes, int], tuple[float, bytes]] = {}
        """The time and the packed advert of the last updates, by node id and kind."""

    def accepts(self, payload: bytes) -> bool:
        """Returns True if the compressed payload fits a datagram, and the cluster is small enough."""
        if not 1 < self._core.table.size <= MAX_MEMBERS:
            return False
        return len(payload) <= LARGEST_SPREAD or _packed([Update(0, 0, payload)], LARGEST_SPREAD) is not None

    def publish(self, kind: int, payload: bytes, now: float) -> None:
        """Sets a section of this node. It is shown here at once, and sent as soon as the rate limits allow."""
        me = self._core.me
        held = me.sections.get(kind)
        if (shown := me.unsent.get(kind, held)) is not None and shown.payload == payload:
            return
        version = 1 if held is None else held.version + 1
        me.unsent = {**me.unsent, kind: Section(me.claim.generation, version, items.digest_of(payload), payload)}
        self._core.report_change(me.node_id, ChangeKind.SECTION, kind)
        if kind != SectionKind.CLAIMS:
            self._held_until = NEVER
        elif not self._is_scheduled:
            self._held_until = self._batch_ends
        if not self._receivers:
            self._send(now)

    def send_due(self, now: float) -> None:
        """Handles the timer."""
        self._is_scheduled = False
        self._send(now)

    def _send(self, now: float) -> None:
        """Begins a fan-out if one is due, sends its next slice, and sets the timer for what is left."""
        core = self._core
        if core.me.unsent and not self._receivers and now >= self._due() and not core.checking_identity:
            self._begin(now)
        for address in self._receivers[:_SLICE]:
            core.send(self._packet, address)
        del self._receivers[:_SLICE]
        if (self._receivers or core.me.unsent) and not self._is_scheduled:
            self._is_scheduled = True
            core.wake(Purpose.UPDATE, _SLICE_SECONDS if self._receivers else max(self._due() - now, _SLICE_SECONDS))

    def _due(self) -> float:
        """Returns the earliest time of the next fan-out.

        A busy cluster delays it by at most one turn of every member, so no member can silence the others.
        """
        my_turn = min(self._cluster_busy_until, self._sent_at + self._round_seconds())
        return max(self._sent_at + 1 / UPDATES_A_SECOND, self._held_until, my_turn, self._budget_until - _BURST_SECONDS)

    def _round_seconds(self) -> float:
        return self._core.table.size / UPDATES_A_SECOND

    def _begin(self, now: float) -> None:
        """Packs the unsent sections that fit one datagram, oldest first, and charges the fan-out to the budget."""
        core, table = self._core, self._core.table
        adverts = self.adverts(PAYLOAD_BYTES, now)
        updates = [Update(kind, unsent.version, unsent.payload) for kind, unsent in core.me.unsent.items()]
        while (packed := _packed(updates)) is None:
            updates.pop()
        for update in updates:
            self._advertise(core.me.node_id, update.kind, self._sections.set_own(update.kind, update.payload, now), now)
        packet = core.message(wire.GOSSIP, (packed,))
        self._packet = packet + b"".join(wire.fitting(adverts, PAYLOAD_BYTES - len(packet)))
        # Each owner begins at its own place in the ring, so that simultaneous updates reach a member one by one.
        # Suspects are left out: datagrams to a machine without power stay in the send buffer until ARP gives up.
        members = islice(table.entries(table.living.after(core.me.node_id)), MAX_MEMBERS)
        addresses = (entry.claim.address for entry in members if entry.shown is State.ALIVE)
        self._receivers = list(dict.fromkeys(filter(None, addresses)))
        cost = len(self._receivers) * (len(self._packet) + core.frames.overhead)
        self._sent_at, self._budget_until = now, max(self._budget_until, now) + cost / self._bytes_a_second()

    def _bytes_a_second(self) -> float:
        settings = self._core.settings
        groups = min(max(self._core.table.size / _MEMBERS_A_BUDGET, 1), MAX_FANOUTS)
        return groups * settings.fanout * DATAGRAM_BYTES / settings.gossip_tick

    def merge(self, sender: SenderClaim, update: Update, now: float) -> None:
        """Stores the sender's section if it is newer, without relaying it."""
        section = Section(sender.generation, update.version, items.digest_of(update.payload), update.payload)
        if self._sections.merge(SectionItem(sender.node_id, update.kind, section), now, relay=False):
            if now >= self._batch_ends - _SLICE_SECONDS:
                self._batch_ends = now + self._core.settings.gossip_tick
            busy_until = max(self._cluster_busy_until, now) + 1 / UPDATES_A_SECOND
            self._cluster_busy_until = min(busy_until, now + self._round_seconds())
            self._advertise(sender.node_id, update.kind, section, now)

    def _advertise(self, node_id: bytes, kind: int, section: Section, now: float) -> None:
        advert = Advert(node_id, section.generation, Head(kind, section.version, section.digest))
        put_bounded(self._adverts, (node_id, kind), (now, items.pack_advert(advert)), _ADVERTS)

    def adverts(self, free_bytes: int, now: float) -> list[bytes]:
        """Returns adverts that fit `free_bytes`. Once the table is quiet, its hash reveals a loss without them."""
        if not self._adverts:
            return []
        since = now - self._core.quiet_seconds()
        self._adverts = {key: advert for key, advert in self._adverts.items() if advert[0] > since}
        return wire.fitting([packed for _, packed in self._adverts.values()], free_bytes)


def _packed(updates: list[Update], room: int = _UPDATES_ROOM) -> bytes | None:
    """Returns the item with these updates; None if it is larger than `room`."""
    packed = items.pack_updates(updates)
    return packed if packed is not None and len(packed) <= room else None
