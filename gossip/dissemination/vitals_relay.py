"""Sends this node's vitals in every ping and ack, and relays those of others, newest first, within a byte budget.

In a small cluster, vitals that have not changed are not relayed: every member gets them from their owner before they
are stale. A member that cannot reach the owner asks others to ping it, and gets the vitals from them.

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

# Shortest and longest time in seconds between two updates of this node's vitals. For 10 s after a member joins or
# restarts, the vitals are updated at the shortest interval.
MIN_UPDATE_INTERVAL, MAX_UPDATE_INTERVAL = 1.0, 30.0
# Seconds by which vitals may look too new: a ping does not say how old its vitals are, and packets can wait.
_LONGEST_DELAY = 2 * MAX_UPDATE_INTERVAL
# Limit of members whose vitals wait to be relayed, because each ping and ack scans them. The oldest is dropped.
_MAX_FRESH = 64
_MAX_SENDS = 6
_OLDEST = 60.0  # seconds; older vitals are not relayed, because newer ones will arrive first
# Limit in seconds of a probe round in a small cluster; in one round, everybody probes everybody (see `probe_order`).
# Vitals are stale after 120 s, which is three rounds: one until a relay has them, one until a member that cannot reach
# their owner asks the relay, and one until the relay next talks to that member.
_SHORT_ROUND = 40.0


class VitalsRelay:
    """Stores and relays vitals. A token bucket limits relaying to `vitals_budget` bytes a second."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._fresh: dict[bytes, int] = {}
        self._owed: dict[bytes, list[bytes]] = {}
        """By member: the nodes that it could not reach, whose vitals go into the next packet to it."""
        self._tokens = 0.0
        self._filled_at = NEVER

    def update_own_vitals(self, vitals: Vitals, now: float) -> None:
        """Takes a new measurement of this node. It replaces the vitals that are sent, if an update is due."""
        me = self._core.me
        if me.vitals is not None and me.began_at is not None:
            held = Vitals.unpack(me.vitals)
            pause = now - me.vitals_at
            # A new member needs fresh vitals: it estimates this node's clock from them, and pings omit their age.
            is_due = (
                pause >= MAX_UPDATE_INTERVAL
                or self._has_recent_join_or_restart(now)
                or is_significant_change(held, vitals)
            )
            if pause < MIN_UPDATE_INTERVAL or not is_due:
                return
            # After a forgery, the counter stays ahead of the clock: see `refutation`.
            counter = max(held.counter + 1, int((now - me.began_at) / COUNTER_TICK_SECONDS))
        else:
            me.began_at = now - COUNTER_TICK_SECONDS
            counter = 1
        me.vitals = attrs.evolve(vitals, counter=counter).pack()
        me.vitals_at = now
        self._core.report_change(me.node_id, ChangeKind.VITALS)

    def merge_vitals(self, item: VitalsItem, now: float) -> None:
        """Stores vitals of another node if they are newer."""
        core = self._core
        entry = core.table.get(item.node_id)
        if entry is None or entry is core.me or not entry.is_living or item.generation > entry.status.generation:
            return
        at = now - item.age
        offered = (item.generation, item.packed[:COUNTER_BYTES])
        held = (entry.vitals_generation, (entry.vitals or b"")[:COUNTER_BYTES])
        if offered < held:
            return
        entry = core.table.get_for_update(item.node_id)
        entry.vitals_at = max(entry.vitals_at, at)
        # A delay on the way makes the start of the clock look later, never earlier. So the earliest value is the best.
        # A gap above `_LONGEST_DELAY` is no delay: the earlier value was forged, or the owner's clock is slow.
        began = at - COUNTER_TICK_SECONDS * int.from_bytes(item.packed[:COUNTER_BYTES], "big")
        known = entry.began_at if item.generation == entry.vitals_generation else None
        if known is None or not known <= began <= known + _LONGEST_DELAY:
            entry.began_at = began
        if offered == held:
            return
        before = entry.vitals if item.generation == entry.vitals_generation else None
        entry.vitals_generation = item.generation
        entry.vitals = item.packed
        entry.vitals_at = at
        core.report_change(item.node_id, ChangeKind.VITALS)
        if before is None or self._is_worth_relaying(before, item.packed, now):
            put_bounded(self._fresh, item.node_id, 0, _MAX_FRESH)

    def _is_worth_relaying(self, before: bytes, after: bytes, now: float) -> bool:
        if not self._is_small_cluster or self._has_recent_join_or_restart(now):
            return True
        return is_significant_change(Vitals.unpack(before), Vitals.unpack(after))

    @property
    def _is_small_cluster(self) -> bool:
        return 2 * self._core.table.cluster_size * self._core.settings.probe_interval <= _SHORT_ROUND

    def _has_recent_join_or_restart(self, now: float) -> bool:
        return self._core.has_grown_recently(now) or now - self._core.restart_seen_at < YOUNG_SECONDS

    def queue_vitals_for(self, receiver_id: bytes, unreached_id: bytes) -> None:
        """Notes that `receiver_id` did not reach `unreached_id`, so it lacks the vitals of that node's ack."""
        owed = self._owed.get(receiver_id, [])
        if self._is_small_cluster and unreached_id not in owed:
            put_bounded(self._owed, receiver_id, [*owed, unreached_id][-_MAX_FRESH:], _MAX_FRESH)

    def forged_vitals_item(self, sender: SenderStatus, packed: bytes) -> bytes:
        """Returns an item with the sender's stored vitals if their counter is above that of `packed`; else b"".

        The stored vitals are then forged, because the owner only counts up. The item makes the owner raise its counter.
        """
        entry = self._core.table.get(sender.node_id)
        if entry is None or entry.vitals is None or not packed or entry.vitals_generation != sender.generation:
            return b""
        if entry.vitals[:COUNTER_BYTES] <= packed[:COUNTER_BYTES]:
            return b""
        return items.pack_vitals(sender.node_id, sender.generation, 0.0, entry.vitals)

    def take_vitals_to_relay(self, receiver_id: bytes, free_bytes: int, now: float) -> list[bytes]:
        """Returns vitals of other nodes for a packet to `receiver_id`, within `free_bytes` bytes and the budget."""
        budget = self._core.settings.vitals_budget
        if not (self._fresh or receiver_id in self._owed) or not budget:
            return []
        self._tokens = min(float(budget), self._tokens + (now - self._filled_at) * budget)
        self._filled_at = now
        count = int(min(free_bytes, self._tokens) // items.VITALS_ITEM_BYTES)
        if count <= 0:
            return []
        table, body = self._core.table, self._take_queued_vitals(receiver_id, count, now)
        for node_id in nlargest(count - len(body), self._fresh, key=self._measured_at):
            entry = table.get(node_id)
            if entry is None or entry.vitals is None or now - entry.vitals_at > _OLDEST:
                del self._fresh[node_id]
                continue
            body.append(items.pack_vitals(node_id, entry.vitals_generation, now - entry.vitals_at, entry.vitals))
            self._fresh[node_id] += 1
            if self._fresh[node_id] >= _MAX_SENDS:
                del self._fresh[node_id]
        self._tokens -= len(body) * items.VITALS_ITEM_BYTES
        return body

    def _take_queued_vitals(self, receiver_id: bytes, count: int, now: float) -> list[bytes]:
        """Returns up to `count` of the vitals that this node owes a member. The others wait for the next packet."""
        owed = self._owed.pop(receiver_id, [])
        if owed[count:]:
            self._owed[receiver_id] = owed[count:]
        return [item for entry in self._core.table.entries(owed[:count]) if (item := entry.packed_vitals(now))]

    def _measured_at(self, node_id: bytes) -> float:
        entry = self._core.table.get(node_id)
        return NEVER if entry is None else entry.vitals_at
