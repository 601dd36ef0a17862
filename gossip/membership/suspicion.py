"""Suspicions: computes the deadline at which a suspected member is declared dead, unless it refutes.

The deadline depends on the size of the cluster and on the number of *accusers*, the nodes whose own probes failed
(Lifeguard's independent confirmations, see `values/timing`). Refused connections shorten it further (see below).

The alternatives were:

    a fixed timeout (SWIM)   a short one lets one overloaded accuser declare healthy nodes dead; a long one delays the
                             detection of every real failure
    phi accrual (Akka)       needs regular heartbeats from each watched member; a node probes most members rarely

Here the timeout starts long, and each independent accuser shortens it. A dead node soon has several accusers, while an
overloaded accuser stays alone. The minimum grows with log N, like the time that a refutation needs to reach all nodes.

Source: Lifeguard (Dadgar, Phillips and Currey, 2018). The `roll_call` finds the accusers.

**Postponing deaths**: when a suspect refutes although all its accusers agreed, the network has probably just healed.
Hundreds of refutations may then be on their way, more than gossip carries within the minimum. So nobody is declared
dead while such refutations keep arriving, at most until the timeout for a single accuser. Evidence of refusal is not
postponed.

**Evidence of refusal**: the machine of a suspect answers that no agent listens there.

Silence has many causes (packet loss, a partition, an overloaded node), so it needs a long suspicion. A TCP reset has
few: the agent has ended, has not started yet, or a packet filter rejects. So two members that got a reset shorten the
suspicion to `refused_timeout`. The alternatives were:

    an ICMP message alone           an attacker who guesses the port can forge it
    dead at the first refusal       wrong for a crashed agent that is restarted within 2 s
    one accuser                     a filter that rejects a single peer would suffice; used only with fewer than 4 alive
    FIN of permanent connections    the fastest (Akka, Erlang), but each node must keep connections open

A filter that rejects makes a running agent look refused. That agent learns it from the acks to its pings, and refutes.

`member_updater` begins each suspicion; `engine/dispatch` passes in its timer.
"""

from __future__ import annotations

import math

from ..dissemination.broadcast import Broadcaster
from ..state.core import NodeCore
from ..state.member_entry import NEVER, MemberEntry
from ..values.effects import Purpose
from ..values.member import MemberStatus, Rank, State
from ..values.timing import min_suspicion_timeout, refused_suspicion_timeout, suspicion_timeout
from . import state_changes
from .roll_call import RollCall

# Seconds by which a timer may come early because of rounding.
_TIMER_ROUNDING_SECONDS = 0.001
# In a cluster with fewer alive members than this, a suspect is declared dead early if it refuses the TCP connection of
# just one node. Larger clusters require two nodes.
_SMALL_CLUSTER = 4
# When a member refutes a confirmed suspicion, a network partition may be ending. This node then postpones declaring
# suspects dead by this many probe intervals, which is long enough for the next refutation to arrive.
HOLD_INTERVALS = 2


class SuspicionTimers:
    """Runs the timeout of each suspicion, and declares the member dead if it does not refute in time."""

    def __init__(self, core: NodeCore, broadcaster: Broadcaster, roll_call: RollCall) -> None:
        self._core = core
        self._broadcaster = broadcaster
        self._roll_call = roll_call
        self._postponed_until = NEVER

    def start_or_shorten_suspicion(self, entry: MemberEntry, now: float) -> None:
        """Marks a member as suspect, and sets the deadline for its refutation or moves that deadline earlier.

        Each confirmation shortens the timeout. If a peer has declared the member dead, the minimum timeout applies.
        """
        settings, size = self._core.settings, self._core.table.cluster_size
        # When a suspicion is new, schedule extra probes to confirm it. Do so only if some node's probe has failed
        # (`accusers`). A status without accusers is an old report of death; those arrive in bulk after a network
        # partition, and probing them all would add load.
        if entry.row.status.accusers and entry.suspicion_deadline == math.inf:
            self._roll_call.schedule(now)
        state_changes.set_state(self._core, entry, State.SUSPECT, now)
        if entry.row.status.rank is Rank.DEAD:
            duration = min_suspicion_timeout(settings, size)
        else:
            duration = suspicion_timeout(settings, size, max(0, len(entry.row.status.accusers) - 1))
        deadline = min(entry.suspected_at + duration, self._deadline_if_connections_refused(entry, now))
        if deadline < entry.suspicion_deadline:
            entry.suspicion_deadline = deadline
            self._core.set_timer(Purpose.SUSPICION, deadline - now, key=entry.node_id)

    def _deadline_if_connections_refused(self, entry: MemberEntry, now: float) -> float:
        """Returns the early deadline for declaring a suspect dead that applies if its machine refuses TCP connections.

        Returns infinity if too few nodes have had a connection refused. Also records in `entry` when this node first
        heard of a refused connection.
        """
        core, status = self._core, entry.row.status
        if not status.refused_accusers:
            return math.inf
        if entry.refused_at is None:
            entry.refused_at = now
        if not has_enough_refused_connections(status, core.table.alive_count):
            return math.inf
        return entry.refused_at + refused_suspicion_timeout(core.settings)

    def postpone_deaths(self, now: float) -> None:
        """Delays declaring suspects dead for a short time.

        Call it when a member has refuted a confirmed suspicion: the network has probably healed, so more refutations
        are on their way.
        """
        self._postponed_until = now + HOLD_INTERVALS * self._core.settings.probe_interval

    def declare_dead_if_due(self, node_id: bytes, now: float) -> None:
        """Handles the timer of a suspicion: declares the member dead if its deadline has passed."""
        entry = self._core.table.get(node_id)
        if (
            entry is None
            or entry.state is not State.SUSPECT
            or now < entry.suspicion_deadline - _TIMER_ROUNDING_SECONDS
        ):
            return
        entry = self._core.table.get_for_update(node_id)
        # While deaths are postponed because a partition is healing, extend the deadline, at most to the longest
        # suspicion timeout. A member whose machine refuses connections gets no extension.
        max_timeout = suspicion_timeout(self._core.settings, self._core.table.cluster_size, 0)
        postponed_until = min(self._postponed_until, entry.suspected_at + max_timeout)
        if now < postponed_until - _TIMER_ROUNDING_SECONDS and entry.refused_at is None:
            entry.suspicion_deadline = postponed_until
            self._core.set_timer(Purpose.SUSPICION, postponed_until - now, key=node_id)
            return
        entry.declare_gone(Rank.DEAD)
        state_changes.set_state(self._core, entry, State.DEAD, now)
        state_changes.report_state_change(self._core, entry, State.SUSPECT)
        self._core.table.mark_changed(entry, now)
        self._broadcaster.queue_row(node_id, now, status_only=True)

    def restart_suspicion_timeouts(self, now: float) -> None:
        """Restarts the timeouts of all open suspicions, after a pause of this node."""
        for node_id in list(self._core.table.suspects):
            entry = self._core.table.get_for_update(node_id)
            entry.reset_suspicion(now)
            self.start_or_shorten_suspicion(entry, now)


def has_enough_refused_connections(status: MemberStatus, alive_count: int) -> bool:
    """Returns True if the suspect refused the TCP connections of enough probing nodes to be declared dead early."""
    return len(status.refused_accusers) >= (2 if alive_count >= _SMALL_CLUSTER else 1)
