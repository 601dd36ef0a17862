"""Merges long messages one slice in each turn of the event loop, so that this node answers others in between.

A message of 1 MiB holds about 27 000 member statuses. Merging them in one turn takes 0.3 s, plus the time to report the
changes. The node would answer no ping during that time. One hostile message, or a join to a large cluster, would cause
this.

`message_merger` and `sync/stream_sync` add the messages; `engine/dispatch` passes in the timer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from ..state.core import NodeCore
from ..state.rate_limits import UpdateOrigin
from ..values.effects import Purpose
from ..values.errors import WireError
from ..wire.item_parser import parse_items
from ..wire.messages import MessageItems

# Maximum bytes of received messages that may wait to be merged; further messages are dropped. This node requests only
# one member table at a time, so only unrequested messages can exceed the limit.
MAX_WAITING_BYTES = 8 << 20


class _LongMessage(NamedTuple):
    """A long message that is being merged piece by piece: the remaining pieces, and the callbacks for them."""

    slices: deque[bytes]
    origin: UpdateOrigin
    merge: Callable[[MessageItems, float], object]
    on_done: Callable[[float], None] | None


class MergeBacklog:
    """A queue of long messages, which are merged one slice per turn of the event loop so that pings are answered."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._messages: deque[_LongMessage] = deque()
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        return self._bytes >= MAX_WAITING_BYTES

    def add(
        self,
        slices: tuple[bytes, ...],
        origin: UpdateOrigin,
        merge: Callable[[MessageItems, float], object],
        on_done: Callable[[float], None] | None = None,
    ) -> None:
        """Queues a long message: calls `merge` for each slice in a later turn, and `on_done` after the last one.

        If the backlog has no room, the slices are dropped; `on_done` is still called.
        """
        size = sum(map(len, slices))
        if self._bytes + size > MAX_WAITING_BYTES:
            self._core.count("long messages refused")
            slices, size = (), 0
        self._messages.append(_LongMessage(deque(slices), origin, merge, on_done))
        self._bytes += size
        if len(self._messages) == 1:
            self._core.set_timer(Purpose.BACKLOG, 0.0)

    def merge_next_slice(self, now: float) -> None:
        """Merges one slice of the oldest message, and ends the message after its last slice."""
        if not self._messages:
            return
        message = self._messages[0]
        if message.slices:
            self._merge_slice(message, message.slices.popleft(), now)
        if not message.slices:
            self._messages.popleft()
            if message.on_done is not None:
                message.on_done(now)
        if self._messages:
            self._core.set_timer(Purpose.BACKLOG, 0.0)

    def _merge_slice(self, message: _LongMessage, piece: bytes, now: float) -> None:
        self._bytes -= len(piece)
        try:
            items = parse_items(piece, 0)
        except WireError as error:
            self._core.count(f"malformed: {error.path}")
            self._bytes -= sum(map(len, message.slices))
            message.slices.clear()
            return
        with self._core.member_limits.merging_from(message.origin):
            message.merge(items, now)
