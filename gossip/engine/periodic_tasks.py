"""The work of each probe interval: probes a member, detects isolation, pings lost nodes, removes old dead ones.

`dispatch` calls it for each probe timer.
"""

from __future__ import annotations

import heapq

from ..membership import transient_members
from ..state.core import Core
from ..state.member_entry import NEVER, Entry
from ..values.effects import Isolation, Purpose
from ..values.member import State
from ..values.timing import shortest
from .parts import NodeParts

_REAP_PAUSE = 60.0  # seconds between two removals of old tombstones
# Share of the pings to lost nodes that goes to nodes lost for more than a day. Where machines come and go, most lost
# nodes never return. They must not delay the search for a part of the cluster that was cut off today.
_LONG_GONE_SHARE = 0.25
# Share of the other pings that goes to the latest deaths, which are most likely the other side of a partition. The rest
# goes to any of the day's deaths, because more nodes may have died since the partition began.
_LATEST_SHARE = 0.5


class Periodic:
    """Runs the periodic work, with one timer for all of it."""

    def __init__(self, core: Core, parts: NodeParts) -> None:
        self._core = core
        self._parts = parts
        self._ping_lost_at = NEVER
        self._reaped_at = NEVER

    def tick(self, now: float) -> None:
        core = self._core
        if core.leaving:
            return
        core.wake(Purpose.PROBE, core.settings.probe_interval * core.health.stretch)
        # Without a living member, silence does not mean that this node is isolated.
        if core.table.living and core.health.check_isolation(now, shortest(core.settings, core.table.size)):
            core.emit(Isolation(isolated=True))
        if core.table.gone_transients:
            transient_members.reap(core, self._parts.broadcast, now)
            transient_members.end_isolation_if_alone(core)
        if self._parts.pause.tick(now):
            self._parts.stream_sync.schedule_random()
        self._parts.reachability.check(now)
        if not core.checking_identity:
            self._parts.prober.tick(now)
        if now >= self._ping_lost_at:
            self._ping_lost(now)
        self._parts.liveness.confirm_old_restarts(now)
        if now - self._reaped_at >= _REAP_PAUSE:
            self._reaped_at = now
            self._parts.liveness.reap(now)
            self._parts.remembered.reap(now)

    def _ping_lost(self, now: float) -> None:
        """Pings at most one dead node or unreached seed per retry interval.

        These pings let the two sides of a partition find each other again.
        """
        core = self._core
        first = self._ping_lost_at == NEVER
        self._ping_lost_at = now + core.settings.retry_interval * (0.8 + 0.4 * core.rng.random())
        if first:
            return
        dead, seeds = self._lost()
        lost = len(dead) + seeds
        if not lost or core.rng.random() >= lost / core.table.size:
            return
        chosen = core.rng.randrange(lost)
        if chosen < len(dead):
            self._parts.prober.ping_lost(dead[chosen], now)
        else:
            self._parts.seed_search.begin()

    def _lost(self) -> tuple[list[Entry], int]:
        """Returns the dead nodes to look for (the reaped, latest or recent ones), and the number of lost seeds."""
        core = self._core
        gone = sorted(core.table.gone)  # the order of a set would make a simulation unrepeatable
        entries = [entry for entry in core.table.entries(gone) if entry.shown is State.DEAD]
        dead = [entry for entry in entries if not entry.reaped]
        long_gone = [entry for entry in entries if entry.reaped]
        seeds = self._parts.seed_search.count_lost() if self._parts.joiner.joined else 0
        if long_gone and (not (dead or seeds) or core.rng.random() < _LONG_GONE_SHARE):
            return long_gone, 0
        # In one retry interval, the members together can ping as many nodes as there are members.
        if len(dead) > core.table.size and core.rng.random() < _LATEST_SHARE:
            return heapq.nlargest(core.table.size, dead, key=lambda entry: entry.ended_at), seeds
        return dead, seeds
