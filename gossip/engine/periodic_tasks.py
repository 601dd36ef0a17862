"""The work of each probe interval: probes a member, detects isolation, pings lost nodes, removes old dead ones.

`dispatch` calls it for each probe timer.
"""

from __future__ import annotations

import heapq

from ..membership import transient_members
from ..state.core import NodeCore
from ..state.member_entry import NEVER, MemberEntry
from ..values.effects import Isolation, Purpose
from ..values.member import State
from ..values.timing import min_suspicion_timeout
from .parts import NodeParts

_REAP_PAUSE = 60.0  # seconds between two removals of old tombstones
# Share of the pings to lost nodes that goes to nodes lost for more than a day. Where machines come and go, most lost
# nodes never return. They must not delay the search for a part of the cluster that was cut off today.
_LONG_GONE_SHARE = 0.25
# Share of the other pings that goes to the latest deaths, which are most likely the other side of a partition. The rest
# goes to any of the day's deaths, because more nodes may have died since the partition began.
_LATEST_SHARE = 0.5


class PeriodicTasks:
    """Runs the periodic work, with one timer for all of it."""

    def __init__(self, core: NodeCore, parts: NodeParts) -> None:
        self._core = core
        self._parts = parts
        self._ping_lost_at = NEVER
        self._reaped_at = NEVER

    def run_protocol_period(self, now: float) -> None:
        core = self._core
        if core.is_leaving:
            return
        core.set_timer(Purpose.PROBE, core.settings.probe_interval * core.health.multiplier)
        # Without a living member, silence does not mean that this node is isolated.
        if core.table.living and core.health.check_isolation(
            now, min_suspicion_timeout(core.settings, core.table.cluster_size)
        ):
            core.emit(Isolation(isolated=True))
        if core.table.gone_transients:
            transient_members.reap_transient_members(core, self._parts.broadcaster, now)
            transient_members.end_isolation_if_alone(core)
        if self._parts.pause_recovery.check_needs_sync(now):
            self._parts.stream_sync.sync_with_random_member()
        self._parts.reachability.check_for_missing_pings(now)
        if not core.is_checking_identity:
            self._parts.prober.start_next_probes(now)
        if now >= self._ping_lost_at:
            self._ping_dead_node_or_seed(now)
        self._parts.member_updater.expire_restart_waits(now)
        if now - self._reaped_at >= _REAP_PAUSE:
            self._reaped_at = now
            self._parts.member_updater.reap_gone_members(now)
            self._parts.remembered.prune(now)

    def _ping_dead_node_or_seed(self, now: float) -> None:
        """Pings at most one dead node or unreached seed per retry interval.

        These pings let the two sides of a partition find each other again.
        """
        core = self._core
        first = self._ping_lost_at == NEVER
        self._ping_lost_at = now + core.settings.retry_interval * (0.8 + 0.4 * core.rng.random())
        if first:
            return
        dead, seeds = self._reconnect_candidates()
        lost = len(dead) + seeds
        if not lost or core.rng.random() >= lost / core.table.cluster_size:
            return
        chosen = core.rng.randrange(lost)
        if chosen < len(dead):
            self._parts.prober.ping_dead_member(dead[chosen], now)
        else:
            self._parts.seed_search.resolve_seeds()

    def _reconnect_candidates(self) -> tuple[list[MemberEntry], int]:
        """Returns the dead nodes to look for (the reaped, latest or recent ones), and the number of lost seeds."""
        core = self._core
        gone = sorted(core.table.gone)  # the order of a set would make a simulation unrepeatable
        entries = [entry for entry in core.table.entries(gone) if entry.state is State.DEAD]
        dead = [entry for entry in entries if not entry.is_reaped]
        long_gone = [entry for entry in entries if entry.is_reaped]
        seeds = self._parts.seed_search.count_lost_addresses() if self._parts.joiner.joined else 0
        if long_gone and (not (dead or seeds) or core.rng.random() < _LONG_GONE_SHARE):
            return long_gone, 0
        # In one retry interval, the members together can ping as many nodes as there are members.
        if len(dead) > core.table.cluster_size and core.rng.random() < _LATEST_SHARE:
            return heapq.nlargest(core.table.cluster_size, dead, key=lambda entry: entry.ended_at), seeds
        return dead, seeds
