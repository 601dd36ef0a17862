"""Chooses whom to probe: alternately the member with the next higher id (the neighbour), and all members in turn.

The aim is that some member probes a crashed node soon. Alternatives, for N members and an interval T:

    a random member (SWIM's first form)   1 T on average; 4.6 T in one crash of a hundred; no upper bound
    a shuffled round (SWIM, serf)         the same, but everybody probes everybody within 2 N - 1 intervals
    only ring neighbours (Orleans)        at most 1 T; but nobody watches a node whose neighbour is dead or cut off
    both in alternation, as here          0.74 T on average, at most 2 T; everybody probes everybody within 2 N T

A suspected member is skipped: its successor becomes the neighbour. So the ring closes after the first failed probe.

A hostile member can invent thousands of ids, and a round over all of them would last for hours. So if the table has
refused an id recently, the neighbour's probe goes to the members that this node has heard, in turn. Real members then
still probe each other.

The turns follow the order of the ids too, from a random start. So a node stores only the last target, and members that
join or leave do not change the turns of others. Ids are random, so neighbours are rarely in the same rack.

`prober` asks it for each next target.

Source: SWIM (Das, Gupta and Motivala, 2002).
"""

from __future__ import annotations

from ..state.core import NodeCore
from ..state.member_entry import NEVER
from ..values.member import NODE_ID_BYTES, State


class ProbeOrder:
    """Chooses the next member to probe."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._neighbour_is_next = True
        self._last = core.rng.randbytes(NODE_ID_BYTES)
        """The last target of the round-robin over all members."""
        self._last_in_contact = self._last
        """The member probed last in the rotation over members that have sent this node a packet.

        This rotation is used while the member table may hold fake members.
        """

    def next_target(self, now: float) -> bytes | None:
        """Returns the member to probe now, or None if no other member is alive or suspect."""
        living = self._core.table.living
        is_neighbours_turn = self._neighbour_is_next
        self._neighbour_is_next = not is_neighbours_turn
        if is_neighbours_turn:
            preferred = self._next_neighbour_to_probe(now)
            if preferred is not None:
                return preferred
        # Probe all members in turn. The next alive member on the ring of ids (the neighbour) already gets every second
        # probe, so choose it only if there is no other member.
        neighbour = self._next_alive_after(self._core.identity.node_id)
        target = next((node_id for node_id in living.iter_after(self._last) if node_id != neighbour), neighbour)
        self._last = target or self._last
        return target

    def _next_neighbour_to_probe(self, now: float) -> bytes | None:
        """Returns the alive member with the next higher id than this node's, wrapping around to the lowest.

        If a limit on the member table was hit recently, that member may be an attacker's fake. This then rotates
        through the members that have sent this node a packet instead.
        """
        core = self._core
        if not core.member_limits.has_refused_recently(now):
            return self._next_alive_after(core.identity.node_id)
        in_contact = self._next_alive_after(self._last_in_contact, in_contact=True)
        self._last_in_contact = in_contact or self._last_in_contact
        return in_contact

    def _next_alive_after(self, node_id: bytes, *, in_contact: bool = False) -> bytes | None:
        """Returns the next alive member on the ring of ids. With `in_contact`, skips members never heard from."""
        table = self._core.table
        for entry in table.entries(table.living.iter_after(node_id)):
            if entry.state is State.ALIVE and (entry.last_contact > NEVER or not in_contact):
                return entry.node_id
        return None
