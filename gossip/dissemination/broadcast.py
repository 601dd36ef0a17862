"""Gossip: queues news, fills packets with it, and sends gossip packets while the queue is not empty.

SWIM only piggybacks news on pings and acks, so each hop waits for a probe interval. IP
multicast would be faster, but most clouds do not route it. So news also goes out in separate gossip packets, as in
memberlist. Unlike there, the timer stops while the queue is empty, so an idle agent does not wake up for it.

The first news after a pause goes out at once, so it crosses an idle cluster without waiting for a tick at each hop.
Three random receivers for each node would miss one node in twenty, which would wait for the next tick. So one of the
first receivers is the successor on the ring of ids: every node is the successor of another one.

The parts that change a row or section queue it here. `prober` and `responder` fill pings and acks from the queue.
"""

from __future__ import annotations

from itertools import islice

from ..state.core import Core
from ..state.member_entry import NEVER
from ..state.rate_limits import NewsSource
from ..values.effects import Purpose
from ..values.member import Rank
from ..values.timing import send_limit
from ..values.vitals import PACKED_BYTES as VITALS_BYTES
from ..wire import codec as wire
from ..wire import items
from ..wire.frames import PAYLOAD_BYTES
from .transmit_queue import SMALLEST_ROW, Queue

# Limit in bytes of sections in one packet while rows wait: 40 % of a datagram, enough for a record of 60 labels.
SECTION_SHARE_BYTES = 480
# A section that fits an empty gossip packet is sent by gossip. Nodes pull a larger one after they get its row.
LARGEST_SPREAD = PAYLOAD_BYTES - wire.PING_BYTES - VITALS_BYTES - items.SECTION_OVERHEAD
_TYPICAL_ROW = 56  # bytes of a row with an IPv4 address and one section
_DRAWN_SHARE = 3  # candidates drawn for each receiver, so that suspected members can be skipped
# A tick has one receiver for this many queued rows, if that is more than the fanout. Only the failure or start of over
# a hundred nodes queues so many. Each row is sent as often as otherwise, but sooner.
ROWS_A_RECEIVER = 32
# Limit of the receivers of a tick, as a multiple of the fanout. It bounds the traffic during a fault.
MAX_FANOUTS = 4


class Broadcast:
    """Queues rows and sections, and gossips them to random members at each tick."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.rows: Queue[bytes] = Queue()
        self.sections: Queue[tuple[bytes, int]] = Queue()
        self._ticking = False
        self._ticked_at = NEVER
        self._was_idle = False

    def __len__(self) -> int:
        return len(self.rows) + len(self.sections)

    @property
    def _is_muted(self) -> bool:
        """True while the first sync is merged. Nothing is queued then, because the other members have that news."""
        return self._core.admission.origin is NewsSource.JOIN

    def queue_row(self, node_id: bytes, now: float, *, first: bool = False, claim_only: bool = False) -> None:
        """Queues the row of a node in the table.

        `claim_only`: its sections are no news. The row then names none, so that a packet holds two or three times as
        many suspicions or refutations. A receiver that lacks a section learns that from its next sync.
        """
        if self._is_muted or (self._core.stale and node_id != self._core.identity.node_id):
            return
        entry = self._core.table.edit(node_id)
        has_other_news = node_id in self.rows and not entry.is_claim_news
        # One section marks a transient member, and tells the receiver how long to keep its tombstone.
        entry.is_claim_news = claim_only and not has_other_news and not entry.is_transient
        self.rows.push(node_id, first=first)
        self._schedule_tick(now)

    def queue_section(self, node_id: bytes, kind: int, now: float) -> None:
        """Queues a section, unless it is too large for a packet."""
        held = self._core.table.section(node_id, kind)
        if held is not None and len(held.payload) <= LARGEST_SPREAD and not self._is_muted and not self._core.stale:
            self.sections.push((node_id, kind))
            self._schedule_tick(now)

    def clear(self) -> None:
        """Drops everything queued, because it is outdated after a pause."""
        self.rows = Queue()
        self.sections = Queue()

    def _schedule_tick(self, now: float) -> None:
        """Starts the gossip timer if something is queued and a member is alive."""
        core = self._core
        if self._ticking or not core.table.living or not len(self):
            return
        self._ticking = True
        after = self._ticked_at + core.settings.gossip_tick - now
        self._was_idle = after < 0
        core.wake(Purpose.GOSSIP, after)

    def tick(self, now: float) -> None:
        """Handles the gossip timer."""
        self._ticking, fanout = False, self._core.settings.fanout
        self.burst(now, min(max(fanout, len(self.rows) // ROWS_A_RECEIVER), MAX_FANOUTS * fanout))
        self._schedule_tick(now)

    def burst(self, now: float, receivers: int | None = None) -> None:
        """Sends queued news to random members now: to `fanout` of them, unless `receivers` gives a number."""
        core = self._core
        self._ticked_at = now
        if core.checking_identity:
            return
        budget = PAYLOAD_BYTES - wire.HEADER_BYTES - len(core.address_item())
        for entry in core.table.entries(self._receivers(receivers or core.settings.fanout, now)):
            if not (self.rows or self.sections):
                return
            if (claim := entry.claim).address is None:
                continue
            # If the receiver is not alive in this node's table, its own row comes first, so that it can refute.
            first = b"" if claim.rank is Rank.ALIVE else core.table.packed(entry)
            core.send(core.message(wire.GOSSIP, (first, *self.fill(budget - len(first)))), claim.address)

    def _receivers(self, count: int, now: float) -> list[bytes]:
        """Returns random members. Those shown alive come first, because suspected members are informed by pings.

        The SWIM paper draws all from the table. Then a hostile member that invents a thousand ids would attract nearly
        all gossip, including refutations. So with suspects or a crowded table, half are drawn from the members heard
        last, which certainly exist. At other times this would miss more nodes, because those members often have the
        news already.
        """
        core, table = self._core, self._core.table
        suspects, rng = table.suspects, core.rng
        recent = table.living.among(core.recent) if suspects or core.admission.is_crowded(now) else []
        sure = rng.sample(recent, min(len(recent), (count + 1) // 2))
        if self._was_idle and not sure:
            sure = list(islice(table.living.after(core.identity.node_id), 1))
        self._was_idle = False
        drawn = table.living.sample(rng, _DRAWN_SHARE * count if suspects else count)
        receivers = list(dict.fromkeys([*sure, *drawn]))
        if suspects:
            receivers.sort(key=suspects.__contains__)
        return receivers[:count]

    def fill(self, budget: int) -> list[bytes]:
        """Returns items for a packet with `budget` bytes left, and counts them as sent."""
        if not (self.rows or self.sections) or budget < SMALLEST_ROW or self._core.checking_identity:
            return []
        limit = send_limit(self._core.settings, self._core.table.size)
        if not self.sections:
            return self.rows.take(self._packed_row, budget, limit)
        waiting = len(self.rows) * _TYPICAL_ROW
        share = max(min(SECTION_SHARE_BYTES, budget), budget - waiting)
        sections = self.sections.take(self._packed_section, share, limit)
        rows = self.rows.take(self._packed_row, budget - sum(map(len, sections)), limit)
        return rows + sections

    def _packed_row(self, node_id: bytes) -> bytes | None:
        table = self._core.table
        entry = table.get(node_id)
        if entry is None:
            return None
        return table.packed_claim(entry) if entry.is_claim_news and not entry.reaped else table.packed(entry)

    def _packed_section(self, key: tuple[bytes, int]) -> bytes | None:
        held = self._core.table.section(*key)
        return None if held is None else items.pack_section(*key, held)
