"""Answers incoming pings, after merging their updates and refuting any suspicion of this node.

Refuting comes before the ack, so that the ack carries the new incarnation. There are three functions, because
different things are verified about the sender. In one function, each step would need its own condition:

                           merges and refutes                      size of the ack               compares tables
    UDP, member            at once                                 full for a verified address   yes
    UDP, unknown sender    never: the source may be forged         at most that of the ping      no
    TCP                    after verification (`stream_senders`)   full: TCP verifies the host   only with a member

A comparison only sets a timer, so it may come before or after the ack.
"""

from __future__ import annotations

from ..state.core import NodeCore
from ..state.rate_limits import RateLimit
from ..values.member import Address
from ..values.vitals import PACKED_BYTES as VITALS_BYTES
from ..wire import codec as wire
from ..wire.frames import PAYLOAD_BYTES
from ..wire.messages import ANY_NODE_ID, Ping
from .parts import NodeParts

_MAX_NOT_ME_REPLIES_PER_SECOND = 50  # rate limit for answering pings that are meant for another node id


class PingHandler:
    """Handles incoming pings, trusting each according to how well its sender is verified.

    That decides whether the ping's updates are merged, and how large the ack may be. `PingResponder` builds the ack.
    """

    def __init__(self, core: NodeCore, parts: NodeParts) -> None:
        self._core = core
        self._parts = parts
        self._not_me_limit = RateLimit(_MAX_NOT_ME_REPLIES_PER_SECOND)

    def on_member_ping(
        self, ping: Ping, outdated_ids: tuple[bytes, ...], free_bytes: int, source: Address, now: float
    ) -> None:
        """Acks a member's ping over UDP, and schedules an exchange of member tables if the two tables differ.

        The caller has already merged the updates that were piggybacked on the ping.
        """
        core, parts = self._core, self._parts
        parts.merger.merge_summary(ping, now)
        if self._reject_if_meant_for_other_node(ping, source, now):
            return
        if ping.target == core.identity.node_id:
            parts.reachability.on_ping(now)
        # Send an ack larger than the ping only to a verified address, to prevent amplification. If the ping came from
        # another address than the sender advertises, tell the sender.
        entry = core.table.get(ping.sender.node_id)
        is_verified = entry is not None and entry.validated_address == source
        is_unadvertised_source = entry is not None and entry.status.address != source and ping.items.address is None
        ack = parts.responder.build_ack(
            ping,
            outdated_ids,
            wire.max_reply_bytes(free_bytes, validated=is_verified),
            now,
            observed_address=source if is_unadvertised_source else None,
        )
        core.send_datagram(ack, source)
        parts.stream_sync.sync_if_hashes_differ(ping, now)

    def on_unknown_sender_ping(self, ping: Ping, free_bytes: int, source: Address, now: float) -> None:
        """Acks an unknown sender's ping over UDP, then pings the sender to verify its address.

        Both packets together must fit `free_bytes`, to prevent amplification. A ping that this node would have to
        refute, such as one that calls it dead, gets no ack. Its sender pings again once it is a member.
        """
        core, parts = self._core, self._parts
        if not parts.refuter.is_accused_by(ping):
            if self._reject_if_meant_for_other_node(ping, source, now):
                return
            ack = parts.responder.build_ack(ping, (), min(free_bytes, wire.ACK_BYTES + VITALS_BYTES), now)
            core.send_datagram(ack, source)
            free_bytes -= len(ack) + core.frames.overhead
        parts.unknown_senders.ping_to_verify(source, free_bytes, now)

    def answer_tcp_ping(self, ping: Ping, size: int, source: Address, now: float) -> bytes:
        """Returns the reply to a ping over TCP. Also merges the ping, because the sender may have no working UDP.

        If the sender's address is not verified yet, the merge waits for the verification.
        """
        core, parts = self._core, self._parts
        outdated_ids: tuple[bytes, ...] = ()
        if parts.stream_senders.is_verified_sender(ping, source):
            outdated_ids = self._merge_tcp_ping(ping, now)
        elif ping.target != ANY_NODE_ID:
            # Verify the sender by pinging it back, unless its ping has the wildcard target and so may be a verification
            # itself. Otherwise two nodes that do not know each other would ping each other endlessly.
            parts.stream_senders.merge_when_verified(
                ping, source, size, lambda later: self._merge_tcp_ping(ping, later), now
            )
        if ping.target == core.identity.node_id and parts.stream_senders.is_known_sender(ping):
            parts.reachability.on_ping(now)
            parts.stream_sync.sync_if_hashes_differ(ping, now)
        if ping.target not in {core.identity.node_id, ANY_NODE_ID}:
            return core.pack_message(wire.NOT_ME, request_id=ping.request_id)
        return parts.responder.build_ack(ping, outdated_ids, PAYLOAD_BYTES, now)

    def _merge_tcp_ping(self, ping: Ping, now: float) -> tuple[bytes, ...]:
        """Merges a verified sender's TCP ping. Returns the ids of the members for which it had an outdated status."""
        parts = self._parts
        outdated_ids = parts.merger.merge_message(ping, ping.items.address, now).outdated_ids
        parts.merger.merge_summary(ping, now)
        parts.refuter.refute_status_in_ping(ping, now)
        return outdated_ids

    def _reject_if_meant_for_other_node(self, ping: Ping, source: Address, now: float) -> bool:
        """Rejects a ping that is meant for another node id with a rate-limited `NotMeReply`, and returns True.

        Returns False for any other ping. If that ping has a wrong status for this node, such as dead, refutes it.
        """
        core = self._core
        self._parts.refuter.refute_status_in_ping(ping, now)
        if ping.target in {core.identity.node_id, ANY_NODE_ID}:
            return False
        if self._not_me_limit.try_acquire(now):
            core.send_datagram(core.pack_message(wire.NOT_ME, request_id=ping.request_id), source)
        return True
