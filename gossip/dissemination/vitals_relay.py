"""Spreads *vitals*, the load figures of each node, by piggybacking them on pings and acks.

Every ping and ack has this node's own vitals. Those of other nodes are added newest first, within a byte budget. In a
small cluster, vitals that have not changed are not relayed: every member gets them from their owner before they are
stale. A member that cannot reach the owner asks others to ping it, and gets the vitals from them.

`Node` and `membership/message_merger` pass vitals in; `prober` and `responder` add them to their packets.
"""

from __future__ import annotations

from heapq import nlargest

import attrs

from ..state.core import YOUNG_SECONDS, NodeCore
from ..state.member_entry import NEVER
from ..state.rate_limits import put_bounded
from ..values.effects import ChangeKind
from ..values.vitals import COUNTER_BYTES, COUNTER_TICK_SECONDS, Vitals, is_significant_change
from ..wire import items
from ..wire.messages import SenderStatus, VitalsItem

# Shortest and longest time in seconds between two updates of the load figures that this node reports. The shortest
# applies for 10 s after a member joins or restarts.
MIN_UPDATE_INTERVAL, MAX_UPDATE_INTERVAL = 1.0, 30.0
# Maximum seconds by which this node can underestimate the age of received vitals (load figures). A ping does not say
# when its vitals were measured, and packets can be delayed.
_LONGEST_DELAY = 2 * MAX_UPDATE_INTERVAL
# Maximum number of members whose load figures wait to be passed on, because each ping and ack scans them all.
_MAX_QUEUED_VITALS = 64
_MAX_SENDS = 6  # times that this node relays one measurement of another node
# Maximum age in seconds of load figures that are passed on. Older ones are useless: a newer measurement will arrive
# first.
_MAX_RELAYED_AGE = 60.0
# A cluster counts as small if every member probes every other within this many seconds. Load figures are stale after
# 120 s, and the value is a third of that. The reason is that figures passed on by a third node can take three such
# cycles: one to reach that node, one until it is asked, and one until its next packet.
_SMALL_CLUSTER_CYCLE_SECONDS = 40.0


class VitalsRelay:
    """Stores nodes' load figures (vitals), and passes them on to peers at up to `vitals_budget` bytes a second."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._send_counts: dict[bytes, int] = {}
        """For each member whose load figures wait to be passed on: how often this node has sent them so far."""
        self._unreached_by_receiver: dict[bytes, list[bytes]] = {}
        """For each member, the nodes that it could not reach. It gets their load figures with the next packet."""
        self._tokens = 0.0
        self._filled_at = NEVER

    def update_own_vitals(self, vitals: Vitals, now: float) -> None:
        """Updates the load figures (vitals) that this node reports to its peers, unless it is too early.

        The new measurement is taken if it differs significantly, if the reported one is old, or if a member has just
        joined or restarted. Updates are at least `MIN_UPDATE_INTERVAL` apart.
        """
        me = self._core.me
        if me.vitals is not None and me.began_at is not None:
            current = Vitals.unpack(me.vitals)
            age = now - me.vitals_at
            # Update often after a member joins or restarts. That member estimates this node's clock from the load
            # figures in a ping, and assumes that they were just measured. Old figures would skew its estimate.
            is_due = (
                age >= MAX_UPDATE_INTERVAL
                or self._has_recent_join_or_restart(now)
                or is_significant_change(current, vitals)
            )
            if age < MIN_UPDATE_INTERVAL or not is_due:
                return
            # The counter is both the version of the load figures and this node's clock. It must grow with each update,
            # even if it is ahead of the clock because it was raised to override a forged value.
            counter = max(current.counter + 1, int((now - me.began_at) / COUNTER_TICK_SECONDS))
        else:
            me.began_at = now - COUNTER_TICK_SECONDS
            counter = 1
        me.vitals = attrs.evolve(vitals, counter=counter).pack()
        me.vitals_at = now
        self._core.report_change(me.node_id, ChangeKind.VITALS)

    def merge_vitals(self, item: VitalsItem, now: float) -> None:
        """Stores another node's load figures (vitals) if they are newer, and queues them to be passed on if useful.

        The figures include a counter that runs with that node's clock. It is used here to estimate the offset between
        the two nodes' clocks.
        """
        core = self._core
        entry = core.table.get(item.node_id)
        if entry is None or entry is core.me or not entry.is_living or item.generation > entry.status.generation:
            return
        measured_at = now - item.age
        received_version = (item.generation, item.packed[:COUNTER_BYTES])
        stored_version = (entry.vitals_generation, (entry.vitals or b"")[:COUNTER_BYTES])
        if received_version < stored_version:
            return
        entry = core.table.get_for_update(item.node_id)
        entry.vitals_at = max(entry.vitals_at, measured_at)
        # Estimate the local time at which the other node's counter was 0. Network delay only makes the estimate later,
        # so keep the earliest one. But replace it if the new one is later than delay can explain: then the old one was
        # forged, or the other node's clock is slow.
        began = measured_at - COUNTER_TICK_SECONDS * int.from_bytes(item.packed[:COUNTER_BYTES], "big")
        known_began = entry.began_at if item.generation == entry.vitals_generation else None
        if known_began is None or not known_began <= began <= known_began + _LONGEST_DELAY:
            entry.began_at = began
        if received_version == stored_version:
            return
        before = entry.vitals if item.generation == entry.vitals_generation else None
        entry.vitals_generation = item.generation
        entry.vitals = item.packed
        entry.vitals_at = measured_at
        core.report_change(item.node_id, ChangeKind.VITALS)
        if before is None or self._is_worth_relaying(before, item.packed, now):
            put_bounded(self._send_counts, item.node_id, 0, _MAX_QUEUED_VITALS)

    def _is_worth_relaying(self, before: bytes, after: bytes, now: float) -> bool:
        if not self._is_small_cluster or self._has_recent_join_or_restart(now):
            return True
        return is_significant_change(Vitals.unpack(before), Vitals.unpack(after))

    @property
    def _is_small_cluster(self) -> bool:
        return 2 * self._core.table.cluster_size * self._core.settings.probe_interval <= _SMALL_CLUSTER_CYCLE_SECONDS

    def _has_recent_join_or_restart(self, now: float) -> bool:
        return self._core.has_grown_recently(now) or now - self._core.restart_seen_at < YOUNG_SECONDS

    def queue_vitals_for(self, receiver_id: bytes, unreached_id: bytes) -> None:
        """Queues the vitals (load figures) of `unreached_id` for the next packet to `receiver_id`.

        The receiver's ping to that node failed, so it missed the vitals in the ack. Does nothing in a large cluster.
        """
        unreached_ids = self._unreached_by_receiver.get(receiver_id, [])
        if self._is_small_cluster and unreached_id not in unreached_ids:
            put_bounded(
                self._unreached_by_receiver,
                receiver_id,
                [*unreached_ids, unreached_id][-_MAX_QUEUED_VITALS:],
                _MAX_QUEUED_VITALS,
            )

    def pack_stored_vitals_if_forged(self, sender: SenderStatus, packed: bytes) -> bytes:
        """Returns the sender's stored load figures, encoded for a reply, if they are forged. Otherwise returns b"".

        `packed` holds the figures that the sender has just sent. Their version counter only grows, so a higher stored
        counter is forged. When the sender sees the forgery, it raises its counter above it.
        """
        entry = self._core.table.get(sender.node_id)
        if entry is None or entry.vitals is None or not packed or entry.vitals_generation != sender.generation:
            return b""
        if entry.vitals[:COUNTER_BYTES] <= packed[:COUNTER_BYTES]:
            return b""
        return items.pack_vitals(sender.node_id, sender.generation, 0.0, entry.vitals)

    def take_vitals_to_relay(self, receiver_id: bytes, free_bytes: int, now: float) -> list[bytes]:
        """Returns other nodes' load figures to append to a packet, within `free_bytes` and the bandwidth limit.

        Figures of nodes that the receiver could not reach come first, then the most recently measured ones.
        """
        budget = self._core.settings.vitals_budget
        if not (self._send_counts or receiver_id in self._unreached_by_receiver) or not budget:
            return []
        self._tokens = min(float(budget), self._tokens + (now - self._filled_at) * budget)
        self._filled_at = now
        count = int(min(free_bytes, self._tokens) // items.VITALS_ITEM_BYTES)
        if count <= 0:
            return []
        table = self._core.table
        body = self._take_vitals_of_unreached_nodes(receiver_id, count, now)
        for node_id in nlargest(count - len(body), self._send_counts, key=self._measured_at):
            entry = table.get(node_id)
            if entry is None or entry.vitals is None or now - entry.vitals_at > _MAX_RELAYED_AGE:
                del self._send_counts[node_id]
                continue
            body.append(items.pack_vitals(node_id, entry.vitals_generation, now - entry.vitals_at, entry.vitals))
            self._send_counts[node_id] += 1
            if self._send_counts[node_id] >= _MAX_SENDS:
                del self._send_counts[node_id]
        self._tokens -= len(body) * items.VITALS_ITEM_BYTES
        return body

    def _take_vitals_of_unreached_nodes(self, receiver_id: bytes, count: int, now: float) -> list[bytes]:
        """Returns the load figures of up to `count` nodes that the receiver could not reach. The rest stay queued."""
        unreached_ids = self._unreached_by_receiver.pop(receiver_id, [])
        if unreached_ids[count:]:
            self._unreached_by_receiver[receiver_id] = unreached_ids[count:]
        return [item for entry in self._core.table.entries(unreached_ids[:count]) if (item := entry.packed_vitals(now))]

    def _measured_at(self, node_id: bytes) -> float:
        entry = self._core.table.get(node_id)
        return NEVER if entry is None else entry.vitals_at
