"""Decides whether to suspect a member when the operating system could not even send the ping to it.

A send error alone says nothing about the target: this node's link may be down, or its send buffer full. But a routed
mesh also withdraws the route to a machine that has died. Then the relays cannot reach the target either, and send
nacks. A VPN that reconnects looks the same for some seconds, so such rounds count only after a grace period.

Each accuser waits for its own grace period. If it confirmed a suspicion at once, a short outage in which only some
nodes get send errors would end in more false positives.
"""

from __future__ import annotations

import attrs

from ..state.core import NodeCore
from ..state.member_entry import MemberEntry
from ..state.rate_limits import put_bounded
from ..values.member import MemberStatus
from ..values.precedence import is_same_incarnation

# Probe intervals for which a missing route to a member is tolerated. Detecting a dead machine whose route was withdrawn
# takes this much longer.
GRACE_INTERVALS = 15
# Maximum number of route outages remembered, to bound memory. The grace period of a forgotten outage begins again.
_MAX_OUTAGES = 1024


@attrs.frozen
class _RouteOutage:
    began_at: float
    status: MemberStatus
    """The member's status when the outage began."""

    def is_over(self, entry: MemberEntry) -> bool:
        """Returns whether the member has since sent a packet, refuted a suspicion, or restarted."""
        return entry.last_contact > self.began_at or not is_same_incarnation(entry.status, self.status)


class RouteOutageTracker:
    """Tracks members to which this node has no route, and delays suspecting them for a grace period."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._outages: dict[bytes, _RouteOutage] = {}

    def record_outage_and_check_grace_period(self, entry: MemberEntry, now: float) -> bool:
        """Records that a ping to a member could not be sent, and that another member failed to reach it too.

        Returns True during the grace period, in which the member must not be suspected.
        """
        outage = self._outages.get(entry.node_id)
        if outage is None or outage.is_over(entry):
            outage = _RouteOutage(now, entry.status)
            put_bounded(self._outages, entry.node_id, outage, _MAX_OUTAGES)
        return now < outage.began_at + GRACE_INTERVALS * self._core.settings.probe_interval

    def on_ack(self, node_id: bytes) -> None:
        """Ends the route outage of a member that has answered a probe, even if only through a relay or over TCP."""
        self._outages.pop(node_id, None)
