"""Confirms suspicions quickly with a burst of extra probes, called a *roll call*.

On hearing of a suspicion, every node probes the members that follow it in order of node id, until three have answered.
A suspect is declared dead soon only if three nodes (*accusers*) have failed to reach it. Ordinary probes find them by
chance, which takes long when many nodes die at once. In a roll call, each dead node is probed by the three living nodes
before it, whether or not anybody has suspected it yet. A living suspect hears of the suspicion from these pings, and
refutes. The alternatives were:

    random members probe each suspect     a node that hears of 500 suspects has too many to probe; some get nobody
    each node always watches several      as quick (Rapid's observers), but an idle cluster pays for it

Three probes wait for their direct ack at a time. One that misses its deadline makes room for the next successor. That
deadline follows the round trips and the local health, so an overloaded cluster calls more slowly, not more widely.

In a lossy network, each further probe would bring further false suspicions. So while suspicions are refuted about as
fast as they come, a node probes only the suspects among its three nearest successors. The first call cannot
know that yet, and three accusers that are all wrong leave a living node little time to refute. So a called member that
misses the deadline is pinged a second time, and any packet from it spares it the accusation.

`suspicion` requests a call, and `detection/prober` runs its probes.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from ..state.core import NodeCore
from ..state.member_entry import NEVER, MemberEntry
from ..values.effects import ChangeKind, Purpose
from ..values.member import ACCUSER_BYTES, Rank

# Minimum probe intervals between two roll calls (bursts of extra probes that confirm suspicions). Packet loss causes
# new suspicions all the time, so without a minimum the extra probes would never stop.
PAUSE_INTERVALS = 2
# Maximum number of probes in one burst that confirms suspicions. Each failed probe asks other members to ping the
# target, and a member accepts only 25 such requests a second. This limit and `PAUSE_INTERVALS` keep the requests below
# that.
MAX_TARGETS = 32
# The network counts as lossy if many suspicions turn out to be false. The threshold is this ratio of recently refuted
# suspicions to open ones.
_REFUTED_SHARE = 0.25
# Maximum number of table entries scanned to choose extra probe targets, so that a table full of suspects does not delay
# other work.
_MAX_SCANNED_ENTRIES = 512


class RollCall:
    """Schedules roll calls: extra probes of the next members on the ring of ids, to confirm suspicions quickly."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._is_scheduled = False
        self._began_at = NEVER
        self._refuted_before = 0
        """Total number of refuted suspicions that this node had seen when the last burst of extra probes began."""
        self.remaining_targets: Iterator[bytes] = iter(())
        """Ids of the members that the current burst of extra probes may still probe, in ring order from this node."""

    @property
    def _min_seconds_between_calls(self) -> float:
        return PAUSE_INTERVALS * self._core.settings.probe_interval * self._core.health.multiplier

    def schedule(self, now: float) -> None:
        """Sets the timer for the next burst of probes that confirm suspicions, unless it is set already."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._core.set_timer(Purpose.ROLL_CALL, self._began_at + self._min_seconds_between_calls - now)

    def choose_targets(self, now: float) -> None:
        """Chooses the members that get an extra probe to confirm suspicions, and stores them in `remaining_targets`.

        The targets are the next members after this node on the ring of ids. There are none if no member is suspect, or
        if this node may not suspect anyone at present.
        """
        core, table = self._core, self._core.table
        refuted = core.changes[ChangeKind.REFUTED] - self._refuted_before
        follows_recent_call = now < self._began_at + 2 * self._min_seconds_between_calls
        is_lossy = follows_recent_call and refuted >= _REFUTED_SHARE * len(table.suspects)
        self._is_scheduled = False
        self._began_at = now
        self._refuted_before = core.changes[ChangeKind.REFUTED]

        is_inactive = core.health.isolated or core.is_leaving or core.is_checking_identity
        may_suspect = now >= core.no_accusations_until and not is_inactive
        targets: list[bytes] = []
        if may_suspect and table.suspects:
            successors = table.entries(islice(table.living.iter_after(core.identity.node_id), _MAX_SCANNED_ENTRIES))
            targets = [
                entry.node_id for entry in islice(filter(self._can_start_or_confirm_suspicion, successors), MAX_TARGETS)
            ]
        # Many refutations indicate packet loss, under which extra probes cause false suspicions. So keep only the first
        # few targets, and only if they are suspect already.
        if is_lossy:
            targets = [node_id for node_id in targets[: core.settings.max_accusers] if node_id in table.suspects]
        self.remaining_targets = iter(targets)

    def _can_start_or_confirm_suspicion(self, entry: MemberEntry) -> bool:
        """Returns True if a failed probe by this node would start a suspicion of the member, or add a confirmation."""
        core, status = self._core, entry.status
        has_room = status.rank is not Rank.DEAD and len(status.accusers) < core.settings.max_accusers
        return has_room and core.identity.node_id[:ACCUSER_BYTES] not in status.accusers
