"""Leaving: tells the others that this node leaves, and answers pings for another 2 s.

The message is repeated until the end. When many nodes leave at the same time, the first messages go mostly to other
leaving nodes. Those nodes are gone before the last repetition, which therefore reaches the nodes that stay.

`Node.leave` starts it.
"""

from __future__ import annotations

from ..dissemination.broadcast import Broadcaster
from ..state.core import NodeCore
from ..values.effects import ChangeKind, Left, Purpose
from ..values.member import Rank, State
from ..wire import codec as wire

_LINGER_SECONDS = 2.0  # how long a leaving node still answers pings
_ANNOUNCEMENTS = 4  # times that the leave message is sent within `_LINGER_SECONDS`
_FANOUT_MULTIPLIER = 3  # receivers of each leave message, as a multiple of `fanout`


class GracefulLeave:
    """Announces that this node leaves the cluster, and repeats the announcement before the node stops."""

    def __init__(self, core: NodeCore, broadcaster: Broadcaster) -> None:
        self._core = core
        self._broadcaster = broadcaster

    def start_leaving(self, now: float, *, is_joining: bool) -> None:
        """Announces that this node leaves, and sets the timer that later emits `Left`. Further calls do nothing.

        With `is_joining`, the node waits briefly even if it knows no members. The seed node that it asked to join may
        have added it already, and would suspect it if it exited at once.
        """
        core = self._core
        if core.is_leaving:
            return
        core.is_leaving = True
        core.me.declare_gone(Rank.LEFT)
        core.me.state = State.LEFT
        core.me.state_changed_at = core.me.ended_at = now
        core.report_change(core.me.node_id, ChangeKind.LEFT)
        core.table.mark_changed(core.me, now)
        self._broadcaster.queue_row(core.me.node_id, now, first=True)
        self._broadcaster.gossip_now(now, _FANOUT_MULTIPLIER * core.settings.fanout)
        if core.table.living or is_joining:
            core.set_timer(Purpose.LEAVE, _LINGER_SECONDS / _ANNOUNCEMENTS, number=_ANNOUNCEMENTS - 1)
        else:
            core.set_timer(Purpose.LEAVE, 0.0)

    def repeat_announcement(self, remaining: int) -> None:
        """Sends the leave message again, or emits the effect `Left` if no repetitions or no peers remain."""
        core = self._core
        if not remaining or not (core.table.living or core.table.gone):
            core.emit(Left())
            return
        core.set_timer(Purpose.LEAVE, _LINGER_SECONDS / _ANNOUNCEMENTS, number=remaining - 1)
        if core.is_checking_identity:
            return
        message = core.pack_message(wire.GOSSIP, (core.table.packed_row(core.me),))
        for node_id in core.table.living.sample(core.rng, _FANOUT_MULTIPLIER * core.settings.fanout):
            if address := core.table.address_of(node_id):
                core.send_datagram(message, address)
