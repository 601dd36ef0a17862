"""Gossip: queues updates, piggybacks them on packets, and sends gossip packets while the queue is not empty.

SWIM only piggybacks updates on pings and acks, so each hop waits for a probe interval. IP multicast would be faster,
but most clouds do not route it. So updates also go out in separate gossip packets, as in memberlist. Unlike there, the
timer stops while the queue is empty, so an idle agent does not wake up for it.

The first update after an idle time goes out at once, so it crosses an idle cluster without waiting for a tick at each
hop. Three random receivers for each node would miss one node in twenty, which would wait for the next tick. So one of
the first receivers is the successor on the ring of ids: every node is the successor of another one.

Other modules queue a member's status or published data here when they change it. `prober` and `responder` fill pings
and acks from the queue.
"""

from __future__ import annotations

from itertools import islice

from ..state.core import NodeCore
from ..state.member_entry import NEVER
from ..state.rate_limits import UpdateOrigin
from ..values.effects import Purpose
from ..values.member import Rank
from ..values.timing import retransmit_limit
from ..values.vitals import PACKED_BYTES as VITALS_BYTES
from ..wire import codec as wire
from ..wire import items
from ..wire.frames import PAYLOAD_BYTES
from .transmit_queue import MIN_ROW_BYTES, TransmitLimitedQueue

# Bytes of a gossip packet that members' published data may use even while status updates are waiting. This is 40 % of a
# datagram, enough to describe a node with 60 labels.
SECTION_SHARE_BYTES = 480
# Largest published payload that fits a packet and can be gossiped. Nodes download larger ones over TCP.
MAX_GOSSIPED_SECTION_BYTES = PAYLOAD_BYTES - wire.PING_BYTES - VITALS_BYTES - items.SECTION_OVERHEAD
# Typical size of a gossiped member status, with an IPv4 address and the version of one published payload.
_TYPICAL_ROW_BYTES = 56
_CANDIDATES_PER_RECEIVER = 3  # candidates drawn for each receiver, so that suspected members can be skipped
# Queued status updates per receiver of a gossip tick. A long queue thus gets more receivers than the usual `fanout`,
# and empties sooner; each update is still sent equally often. This matters only when over a hundred nodes fail or start
# at once.
ROWS_PER_RECEIVER = 32
# Maximum receivers per gossip tick, as a multiple of the fanout. It bounds the traffic during a mass failure.
MAX_FANOUT_MULTIPLIER = 4


class Broadcaster:
    """Queues updates about members (statuses and published data), and gossips them to random members."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self.rows: TransmitLimitedQueue[bytes] = TransmitLimitedQueue()
        self.sections: TransmitLimitedQueue[tuple[bytes, int]] = TransmitLimitedQueue()
        self._ticking = False
        self._ticked_at = NEVER
        self._was_idle = False
        """True if the next gossip tick is the first after a time without gossip."""

    def __len__(self) -> int:
        return len(self.rows) + len(self.sections)

    @property
    def _is_merging_table_on_join(self) -> bool:
        """True while this node is joining and merges the member table that it has downloaded.

        Nothing is queued for gossip meanwhile, because the other members know that table already.
        """
        return self._core.member_limits.origin is UpdateOrigin.JOIN

    def queue_row(self, node_id: bytes, now: float, *, first: bool = False, status_only: bool = False) -> None:
        """Queues a member's status for gossip. `first` puts it at the front of the queue.

        A status is normally sent with the version numbers of the member's published data. `status_only` says that these
        are unchanged and can be left out, so that a packet holds two or three times as many statuses. A receiver that
        lacks some of the data finds out when it next compares member tables with a peer.
        """
        if self._is_merging_table_on_join or (self._core.is_stale and node_id != self._core.identity.node_id):
            return
        entry = self._core.table.get_for_update(node_id)
        is_full_row_queued = node_id in self.rows and not entry.gossips_status_only
        # Never leave out the data versions of a transient member (one whose id lasts for one run). They mark it as
        # transient, which tells receivers to drop it soon after it ends.
        entry.gossips_status_only = status_only and not is_full_row_queued and not entry.is_transient
        self.rows.push(node_id, first=first)
        self._schedule_tick(now)

    def queue_section(self, node_id: bytes, kind: int, now: float) -> None:
        """Queues one kind of a member's published data for gossip, if it fits a packet.

        Nothing is queued while this node merges the member table that it downloaded on joining. Nor is anything queued
        while its table may be outdated, as after a long pause of this process.
        """
        section = self._core.table.section(node_id, kind)
        if (
            section is not None
            and len(section.payload) <= MAX_GOSSIPED_SECTION_BYTES
            and not self._is_merging_table_on_join
            and not self._core.is_stale
        ):
            self.sections.push((node_id, kind))
            self._schedule_tick(now)

    def clear(self) -> None:
        """Drops all queued updates, because they are outdated after a pause of this process."""
        self.rows = TransmitLimitedQueue()
        self.sections = TransmitLimitedQueue()

    def _schedule_tick(self, now: float) -> None:
        """Starts the gossip timer if something is queued and a member is alive."""
        core = self._core
        if self._ticking or not core.table.living or not len(self):
            return
        self._ticking = True
        after = self._ticked_at + core.settings.gossip_tick - now
        self._was_idle = after < 0
        core.set_timer(Purpose.GOSSIP, after)

    def on_gossip_tick(self, now: float) -> None:
        """Gossips the queued updates, to more members than usual if the queue is long, and schedules the next tick."""
        self._ticking = False
        fanout = self._core.settings.fanout
        receiver_count = max(fanout, len(self.rows) // ROWS_PER_RECEIVER)
        self.gossip_now(now, min(receiver_count, MAX_FANOUT_MULTIPLIER * fanout))
        self._schedule_tick(now)

    def gossip_now(self, now: float, receiver_count: int | None = None) -> None:
        """Sends the queued updates at once to `receiver_count` random members, by default to `fanout` members."""
        core = self._core
        self._ticked_at = now
        if core.is_checking_identity:
            return
        budget = PAYLOAD_BYTES - wire.HEADER_BYTES - len(core.own_address_item())
        for entry in core.table.entries(self._choose_receivers(receiver_count or core.settings.fanout, now)):
            if not (self.rows or self.sections):
                return
            status = entry.status
            if status.address is None:
                continue
            # If the receiver is listed as suspect or dead, tell it so first, so that it can refute.
            first = b"" if status.rank is Rank.ALIVE else core.table.packed_row(entry)
            core.send_datagram(
                core.pack_message(wire.GOSSIP, (first, *self.take_broadcasts(budget - len(first)))), status.address
            )

    def _choose_receivers(self, count: int, now: float) -> list[bytes]:
        """Returns up to `count` random members to gossip to. Suspects come last, because pings inform them anyway.

        An attacker could fill the member table with fake members, which would then attract nearly all gossip. So if
        there are suspects, or a limit on the table was hit recently, up to half of the receivers are chosen among the
        members that have just sent a packet. Those certainly exist. At other times they are not preferred, because they
        often have the updates already.
        """
        core, table = self._core, self._core.table
        suspects, rng = table.suspects, core.rng
        recent: list[bytes] = []
        if suspects or core.member_limits.has_refused_recently(now):
            recent = table.living.filter_contained(core.recent_senders)
        preferred = rng.sample(recent, min(len(recent), (count + 1) // 2))
        # Random choice would miss some nodes. So after an idle time, also send to the member with the next higher id
        # (wrapping around), because every node follows some other node. Skip this if recent senders were chosen.
        if self._was_idle and not preferred:
            preferred = list(islice(table.living.iter_after(core.identity.node_id), 1))
        self._was_idle = False
        drawn = table.living.sample(rng, _CANDIDATES_PER_RECEIVER * count if suspects else count)
        receivers = list(dict.fromkeys([*preferred, *drawn]))
        if suspects:
            receivers.sort(key=suspects.__contains__)
        return receivers[:count]

    def take_broadcasts(self, free_bytes: int) -> list[bytes]:
        """Returns queued updates to piggyback on a packet, within `free_bytes`, and counts them as sent."""
        if not (self.rows or self.sections) or free_bytes < MIN_ROW_BYTES or self._core.is_checking_identity:
            return []
        limit = retransmit_limit(self._core.settings, self._core.table.cluster_size)
        if not self.sections:
            return self.rows.take_least_sent(self._packed_row, free_bytes, limit)
        # Two queues share the packet: members' statuses, and the data that members publish. The data may use
        # `SECTION_SHARE_BYTES`, or more if the statuses leave more room.
        queued_row_bytes = len(self.rows) * _TYPICAL_ROW_BYTES
        section_bytes = max(min(SECTION_SHARE_BYTES, free_bytes), free_bytes - queued_row_bytes)
        sections = self.sections.take_least_sent(self._packed_section, section_bytes, limit)
        rows = self.rows.take_least_sent(self._packed_row, free_bytes - sum(map(len, sections)), limit)
        return rows + sections

    def _packed_row(self, node_id: bytes) -> bytes | None:
        table = self._core.table
        entry = table.get(node_id)
        if entry is None:
            return None
        if entry.gossips_status_only and not entry.is_reaped:
            return table.packed_status(entry)
        return table.packed_row(entry)

    def _packed_section(self, key: tuple[bytes, int]) -> bytes | None:
        section = self._core.table.section(*key)
        return None if section is None else items.pack_section(*key, section)
