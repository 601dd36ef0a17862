"""Suspicions: when a suspected member is shown as dead if it does not refute.

The deadline depends on the size of the cluster and on the number of accusers (Lifeguard, see `values/timing`). Refused
accusers shorten it further (see `refusal`).

The alternatives were:

    a fixed timeout (SWIM)   a short one lets one overloaded accuser declare healthy nodes dead; a long one delays the
                             detection of every real failure
    phi accrual (Akka)       needs regular heartbeats from each watched member; a node probes most members rarely

Here the timeout starts long, and each independent accuser shortens it. A dead node soon has several accusers, while an
overloaded accuser stays alone. The minimum grows with log N, like the time that a refutation needs to reach all nodes.

Sources: Lifeguard (Dadgar, Phillips and Currey, 2018); "The phi accrual failure detector" (Hayashibara et al., 2004).
"""

from __future__ import annotations

from ..dissemination.broadcast import Broadcast
from ..state.core import Core
from ..state.entry import Entry
from ..values.effects import Purpose
from ..values.member import ACCUSER_BYTES, Rank, State
from ..values.timing import refused_timeout, shortest, timeout
from .refusal import CONFIRM_SECONDS, confirms, suffices
from .shown_state import ShownState

# Seconds by which a timer may come early because of rounding.
_ROUNDING = 0.001
# Number of members that ping a new suspect next, so that a dead node is confirmed and a living one refutes soon.
# Without this, two more accusers are found only by the normal probe rounds, which took most of the time in slow
# detections.
_SECOND_OPINIONS = 5


class Suspicions:
    """The open suspicions of the member table, with one timer for each deadline."""

    def __init__(self, core: Core, broadcast: Broadcast, shown: ShownState) -> None:
        self._core = core
        self._broadcast = broadcast
        self._shown = shown

    def begin(self, entry: Entry, now: float) -> None:
        """Shows a member as suspect and sets its deadline. If a peer claims it dead, the minimum timeout applies."""
        settings, size = self._core.settings, self._core.table.size
        if entry.shown is State.ALIVE and self._core.chance.random() < _SECOND_OPINIONS / size:
            self._core.table.live.probe_next(entry.node_id)
        self._shown.show(entry, State.SUSPECT, now)
        if entry.row.claim.rank is Rank.DEAD:
            duration = shortest(settings, size)
        else:
            duration = timeout(settings, size, max(0, len(entry.row.claim.accusers) - 1))
        deadline = min(entry.since + duration, self._refused_until(entry, now))
        if deadline < entry.deadline:
            entry.deadline = deadline
            self._core.wake(Purpose.SUSPICION, deadline - now, key=entry.node_id)

    def _refused_until(self, entry: Entry, now: float) -> float:
        """Returns the suspicion's deadline due to refused connections; infinite if too few accusers were refused.

        At the first report of a refusal, schedules a probe if this node is one of the members that must confirm it.
        """
        core, claim = self._core, entry.row.claim
        if not claim.refused:
            return float("inf")
        if entry.refused_at is None:
            entry.refused_at = now
            live = core.table.live
            mine = core.identity.node_id
            if mine[:ACCUSER_BYTES] not in claim.accusers and confirms(mine, claim, live, core.table.size):
                core.wake(Purpose.CONFIRM, CONFIRM_SECONDS * core.chance.random(), key=claim.node_id)
        alive = core.table.size - len(core.table.suspects)
        if not suffices(claim, alive):
            return float("inf")
        return entry.refused_at + refused_timeout(core.settings)

    def expire(self, node_id: bytes, now: float) -> None:
        """Handles the timer of a suspicion: declares the member dead if its deadline has passed."""
        entry = self._core.table.get(node_id)
        if entry is None or entry.shown is not State.SUSPECT or now < entry.deadline - _ROUNDING:
            return
        entry = self._core.table.edit(node_id)
        entry.row = entry.row._replace(claim=entry.row.claim._replace(rank=Rank.DEAD, accusers=(), refused=()))
        self._shown.show(entry, State.DEAD, now)
        self._shown.report(entry, State.SUSPECT)
        self._core.table.touch(entry, now)
        self._broadcast.row(node_id, now)

    def restart(self, now: float) -> None:
        """Restarts the timeouts of all open suspicions, after a pause of this node."""
        for node_id in list(self._core.table.suspects):
            entry = self._core.table.edit(node_id)
            entry.since = now
            entry.deadline = float("inf")
            entry.refused_at = None
            self.begin(entry, now)
