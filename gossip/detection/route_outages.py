"""Route outages: decides when a probe round counts although its ping could not be sent.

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

# Probe intervals for which a route may be missing. A dead machine without a route is suspected that much later.
GRACE_INTERVALS = 15
# Limit of remembered outages, to bound memory. The grace period of a forgotten outage begins again.
_MAX_OUTAGES = 1024


@attrs.frozen
class _RouteOutage:
    began_at: float
    status: MemberStatus
    """The member's status at that time."""

    def is_over(self, entry: MemberEntry) -> bool:
        """Returns whether the member has since sent a packet, refuted a suspicion, or restarted."""
        return entry.last_contact > self.began_at or not is_same_incarnation(entry.status, self.status)


class RouteOutageTracker:
    """The members to which this node cannot send, and which its relays do not reach either."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._outages: dict[bytes, _RouteOutage] = {}

    def record_and_check_grace(self, entry: MemberEntry, now: float) -> bool:
        """Records a failed round with a send error and a nack. Returns True while the grace period lasts."""
        outage = self._outages.get(entry.node_id)
        if outage is None or outage.is_over(entry):
            outage = _RouteOutage(now, entry.status)
            put_bounded(self._outages, entry.node_id, outage, _MAX_OUTAGES)
        return now < outage.began_at + GRACE_INTERVALS * self._core.settings.probe_interval

    def on_ack(self, node_id: bytes) -> None:
        """Ends the outage of a member that has answered a probe, if only through a relay or over TCP."""
        self._outages.pop(node_id, None)
