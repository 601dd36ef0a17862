"""Leaving: tells the others that this node leaves, and answers pings for another 2 s.

The message is repeated until the end. When many nodes leave at the same time, the first messages go mostly to other
leaving nodes. Those nodes are gone before the last repetition, which therefore reaches the nodes that stay.

`Node.leave` starts it.
"""

from __future__ import annotations

from ..dissemination.broadcast import Broadcast
from ..state.core import Core
from ..values.effects import ChangeKind, Left, Purpose
from ..values.member import Rank, State
from ..wire import codec as wire

_SECONDS = 2.0  # seconds in which pings are still answered
_TIMES = 4  # times that the leave message is sent within `_SECONDS`
_BURSTS = 3  # receivers of each leave message, as a multiple of `fanout`


class Leave:
    """Leaves the cluster."""

    def __init__(self, core: Core, broadcast: Broadcast) -> None:
        self._core = core
        self._broadcast = broadcast

    def begin(self, now: float, *, is_joining: bool) -> None:
        """Tells others that this node leaves; the effect `Left` follows. Further calls do nothing.

        `is_joining`: a seed may know this node already, although its reply has not arrived. It would suspect a node
        that ends at once, so the node waits for one repetition.
        """
        core = self._core
        if core.leaving:
            return
        core.leaving = True
        core.me.declare(Rank.LEFT)
        core.me.shown, core.me.shown_at, core.me.ended_at = State.LEFT, now, now
        core.report_change(core.me.node_id, ChangeKind.LEFT)
        core.table.touch(core.me, now)
        self._broadcast.queue_row(core.me.node_id, now, first=True)
        self._broadcast.burst(now, _BURSTS * core.settings.fanout)
        if core.table.living or is_joining:
            core.wake(Purpose.LEAVE, _SECONDS / _TIMES, number=_TIMES - 1)
        else:
            core.wake(Purpose.LEAVE, 0.0)

    def repeat(self, remaining: int) -> None:
        """Repeats the leave message, or emits `Left` at the end. `remaining`: repetitions to come."""
        core = self._core
        if not remaining or not (core.table.living or core.table.gone):
            core.emit(Left())
            return
        core.wake(Purpose.LEAVE, _SECONDS / _TIMES, number=remaining - 1)
        if core.checking_identity:
            return
        message = core.message(wire.GOSSIP, (core.table.packed(core.me),))
        for node_id in core.table.living.sample(core.rng, _BURSTS * core.settings.fanout):
            if address := core.table.address_of(node_id):
                core.send(message, address)
