"""Detects that other nodes cannot reach this node, although its own packets arrive.

This happens with a wrong advertised address, or behind a filter that lets only replies in. Each probe round suspects
the node, and the node refutes. It stays alive in every view, but clients sent to it cannot connect.

The node itself detects this best: it refuted several times, and no ping arrived in that time. It then publishes an
"unreachable" mark, which spreads with its own packets. Other members could not decide it. They see the same refutations
from a node on a lossy line, and each of them probes it only once in N intervals. The first ping that arrives withdraws
the mark.

A node whose address was wrong from the start is in no member table, because an advertised address must be verified.
Nobody suspects it, so there is nothing to refute. It detects the problem by the missing pings alone.

`refutation` and `engine/ping_handler` report to it; `engine/periodic_tasks` runs its check.
"""

from __future__ import annotations

from collections import deque

from ..dissemination.broadcast import Broadcaster
from ..dissemination.sections import PublishedDataExchange
from ..state.core import NodeCore
from ..state.member_entry import NEVER
from ..values import address as addresses
from ..values.effects import Reachability
from ..values.member import SectionKind

# This node regards itself as unreachable after `_REFUTATIONS` refutations within `_REFUTED_SECONDS`, if no ping arrived
# for `_UNPINGED_INTERVALS` probe intervals. A reachable member gets one ping per interval on average; the chance of
# none in six intervals is 1 in 400.
_REFUTATIONS = 3
_REFUTED_SECONDS = 60.0
_UNPINGED_INTERVALS = 6
# Probe intervals without a ping after which this node is unreachable even if nobody suspects it. For a reachable node
# this happens about once in ten years.
_UNSUSPECTED_INTERVALS = 20
# Probe intervals after which an unreachable node gossips again that it is unreachable.
_REBROADCAST_INTERVALS = 5


class ReachabilityMonitor:
    """Decides whether other nodes reach this node."""

    def __init__(self, core: NodeCore, broadcaster: Broadcaster, sections: PublishedDataExchange) -> None:
        self._core = core
        self._broadcaster = broadcaster
        self._sections = sections
        self._refutation_times: deque[float] = deque(maxlen=_REFUTATIONS)
        self._pinged_at = NEVER
        self._expects_pings_since = NEVER
        """Time since which pings should have arrived: this node has peers, hears them, and suspects none of them."""
        self._checked_at = self._sent_at = NEVER
        self.unreachable: bool = False

    def on_refutation(self, now: float) -> None:
        """Records that this node refuted a suspicion. Repeated refutations without pings mark it as unreachable."""
        self._refutation_times.append(now)
        first = self._refutation_times[0]
        has_refuted_often = len(self._refutation_times) == _REFUTATIONS and now - first <= _REFUTED_SECONDS
        unpinged = now - self._pinged_at >= _UNPINGED_INTERVALS * self._core.settings.probe_interval
        if has_refuted_often and unpinged and self._pinged_at < first and not self.unreachable:
            self._publish_reachability(now, unreachable=True)

    def check_for_missing_pings(self, now: float) -> None:
        """Announces that peers cannot reach this node, if nobody has pinged it for a long time.

        Call it once per probe interval. While the node is unreachable, this also repeats the announcement now and then.
        """
        core = self._core
        interval = core.settings.probe_interval * core.health.multiplier
        # Count the time without pings only while pings can be expected. They cannot if the table may hold fake members,
        # because peers spend their pings on those. Signs of fake members are suspects, and a recently hit limit on the
        # table.
        in_doubt = core.table.suspects or core.member_limits.has_refused_recently(now)
        has_skipped_checks = now - self._checked_at > 2 * interval
        if not core.table.living or in_doubt or core.health.isolated or has_skipped_checks:
            self._expects_pings_since = now
        self._checked_at = now
        if self.unreachable and now - self._sent_at >= _REBROADCAST_INTERVALS * core.settings.probe_interval:
            self._gossip_unreachability_again(now)
        since = max(self._pinged_at, self._expects_pings_since)
        if now - since >= _UNSUSPECTED_INTERVALS * core.settings.probe_interval and not self.unreachable:
            self._publish_reachability(now, unreachable=True)

    def _gossip_unreachability_again(self, now: float) -> None:
        """Gossips again that this node is unreachable, because peers that missed it cannot connect to fetch it."""
        self._sent_at = now
        me = self._core.me.node_id
        self._broadcaster.queue_row(me, now)
        self._broadcaster.queue_section(me, SectionKind.REACHABILITY, now)

    def on_ping(self, now: float) -> None:
        """Records that a member's ping arrived, by UDP or TCP, which shows that this node is reachable."""
        self._pinged_at = now
        if self.unreachable:
            self._refutation_times.clear()
            self._publish_reachability(now, unreachable=False)

    def _publish_reachability(self, now: float, *, unreachable: bool) -> None:
        self.unreachable = unreachable
        self._sent_at = now
        seen = None
        payload = b""
        if unreachable:
            seen = self._core.observed_address
            payload = b"\x01" + addresses.pack_with_family(seen)[1]
        self._sections.publish_own_section(SectionKind.REACHABILITY, payload, now)
        self._core.emit(Reachability(unreachable=unreachable, seen=seen))
