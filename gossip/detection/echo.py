"""Echoes: pings outside the probe rounds, which show whether datagrams of a given size reach a member and return.

An operator's check sends them. An unanswered echo starts no suspicion.

`Node.echo` is the entry; the agent calls it for `net/peer_checks`.
"""

from __future__ import annotations

from ..state.core import NodeCore
from ..state.rate_limits import put_bounded
from ..wire import items
from ..wire.frames import PAYLOAD_BYTES
from ..wire.messages import Ack

# Maximum number of diagnostic pings remembered, so that unanswered pings cannot fill the memory.
_MAX_REMEMBERED_PINGS = 512


class DiagnosticPings:
    """Sends diagnostic pings (echoes), and records which of them were answered."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._sent: dict[int, bool] = {}
        """Whether each remembered ping was acked, by request id."""

    def send_ping(self, node_id: bytes, now: float, *, full: bool) -> int | None:
        """Sends a diagnostic ping. Returns its request id, or None if the member or its address is unknown.

        With `full`, the ping is padded to the largest datagram size. The ack may be shorter, so padding tests only the
        outgoing direction.
        """
        core = self._core
        entry = core.table.get(node_id)
        if entry is None or entry is core.me or entry.status.address is None:
            return None
        number = core.new_request_id()
        ping = core.pack_ping(entry.status, number, now)
        if full:
            ping += items.pack_padding(PAYLOAD_BYTES - len(ping))
        core.send_datagram(ping, entry.status.address)
        put_bounded(self._sent, number, False, _MAX_REMEMBERED_PINGS)
        return number

    def on_ack(self, ack: Ack) -> None:
        """Marks the diagnostic ping that this ack answers as acked. Ignores other acks."""
        if ack.request_id in self._sent:
            self._sent[ack.request_id] = True

    def forget_ping_if_acked(self, number: int) -> bool:
        """Returns whether the ping with request id `number` was acked, and forgets the ping if so."""
        return self._sent.get(number, False) and self._sent.pop(number)
