"""Handles the pings that `dispatch` receives: merges their news, refutes, answers, and compares tables.

Refuting comes before answering, so that the ack carries the new incarnation. There are three functions, because the
sender has proven different things. In one function, each step would need its own condition:

                           merges and refutes                   size of the ack               compares tables
    UDP, member            at once                              full for a proven address     yes
    UDP, unknown sender    never: the source may be forged      at most that of the ping      no
    TCP                    after the proof (`stream_senders`)   full: TCP proves the host     only with a member

A comparison only sets a timer, so it may come before or after the ack.
"""

from __future__ import annotations

from ..state.core import Core
from ..state.rate_limits import RateLimit
from ..values.member import Address
from ..values.vitals import PACKED_BYTES as VITALS_BYTES
from ..wire import codec as wire
from ..wire.frames import PAYLOAD_BYTES
from ..wire.messages import ANYONE, Ping
from .parts import NodeParts

_NOT_ME_A_SECOND = 50  # rate limit for answering pings that are meant for another node id


class Pings:
    """Decides how much of a ping is merged, and how large the answer may be. `Responder` builds the ack."""

    def __init__(self, core: Core, parts: NodeParts) -> None:
        self._core = core
        self._parts = parts
        self._not_me = RateLimit(_NOT_ME_A_SECOND)

    def from_member(
        self, ping: Ping, outdated: tuple[bytes, ...], free_bytes: int, source: Address, now: float
    ) -> None:
        """Answers a member's ping over UDP. The caller has merged its items, as for every datagram of a member."""
        core, parts = self._core, self._parts
        parts.apply.merge_summary(ping, now)
        if self._is_for_another(ping, source, now):
            return
        if ping.target == core.identity.node_id:
            parts.reachability.on_ping(now)
        entry = core.table.get(ping.sender.node_id)
        validated = entry is not None and entry.validated == source
        is_other_source = entry is not None and entry.claim.address != source and ping.items.address is None
        ack = parts.responder.build_ack(
            ping,
            outdated,
            wire.reply_limit(free_bytes, validated=validated),
            now,
            seen=source if is_other_source else None,
        )
        core.send(ack, source)
        parts.stream_sync.compare(ping, now)

    def from_unknown_sender(self, ping: Ping, free_bytes: int, source: Address, now: float) -> None:
        """Answers a ping over UDP, then uses the remaining bytes for a ping that proves the sender's address.

        A ping that this node would have to refute gets no ack. Its sender repeats it as a member.
        """
        core, parts = self._core, self._parts
        if not parts.refutation.is_accused_by(ping):
            if self._is_for_another(ping, source, now):
                return
            ack = parts.responder.build_ack(ping, (), min(free_bytes, wire.ACK_BYTES + VITALS_BYTES), now)
            core.send(ack, source)
            free_bytes -= len(ack) + core.frames.overhead
        parts.unknown_senders.ask_for_proof(source, free_bytes, now)

    def from_stream(self, ping: Ping, size: int, source: Address, now: float) -> bytes:
        """Returns the answer to a ping over TCP. Also merges the ping, because the sender may have no working UDP."""
        core, parts = self._core, self._parts
        outdated: tuple[bytes, ...] = ()
        if parts.stream_senders.is_proven(ping, source):
            outdated = self._merge(ping, now)
        elif ping.target != ANYONE:  # otherwise two unknown senders could ask each other for proof endlessly
            parts.stream_senders.when_proven(ping, source, size, lambda later: self._merge(ping, later), now)
        if ping.target == core.identity.node_id and parts.stream_senders.is_known(ping):
            parts.reachability.on_ping(now)
            parts.stream_sync.compare(ping, now)
        if ping.target not in {core.identity.node_id, ANYONE}:
            return core.message(wire.NOT_ME, request=ping.request)
        return parts.responder.build_ack(ping, outdated, PAYLOAD_BYTES, now)

    def _merge(self, ping: Ping, now: float) -> tuple[bytes, ...]:
        """Merges the TCP ping of a proven sender. Returns the nodes about which the sender has older claims."""
        parts = self._parts
        outdated = parts.apply.merge_message(ping, ping.items.address, now).outdated
        parts.apply.merge_summary(ping, now)
        parts.refutation.check_ping(ping, now)
        return outdated

    def _is_for_another(self, ping: Ping, source: Address, now: float) -> bool:
        """Answers a ping for another node id with `NotMe`, and returns True in that case.

        If the ping is for this node, refutes its claim about this node where needed.
        """
        core = self._core
        self._parts.refutation.check_ping(ping, now)
        if ping.target in {core.identity.node_id, ANYONE}:
            return False
        if self._not_me.take(now):
            core.send(core.message(wire.NOT_ME, request=ping.request), source)
        return True
