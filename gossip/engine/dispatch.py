"""Passes the inputs of `Node` to its parts: datagrams, stream requests, timers, and outcomes of TCP requests.

Each input is finished before the next one. Waiting datagrams stay in the socket's buffer, which is limited.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ..state.core import NodeCore
from ..state.member_entry import NEVER
from ..state.rate_limits import RateLimit, put_bounded
from ..sync.datagram_sync import EMPTY_PAGE_BYTES
from ..values.effects import AnswerCall, Isolation, Outcome, Purpose, Token
from ..values.member import Address
from ..wire import codec as wire
from ..wire.frames import PAYLOAD_BYTES
from ..wire.messages import (
    Ack,
    CallRequest,
    GossipMessage,
    Message,
    MessageFlag,
    Nack,
    NotMeReply,
    Ping,
    PingRequest,
    PullRequest,
    PushRequest,
    SyncPageReply,
    SyncPageRequest,
    SyncRequest,
)
from .packet_reader import PacketReader
from .parts import NodeParts
from .periodic_tasks import PeriodicTasks
from .ping_handler import PingHandler

# Minimum seconds between two messages to the same peer that correct its outdated view of other members.
_CORRECTION_INTERVAL_SECONDS = 1.0
# Maximum number of peers for which this node remembers when it last corrected their outdated member statuses. This
# bounds memory. A peer that is forgotten may merely get its next correction sooner.
_MAX_CORRECTED_PEERS = 1024
# Maximum number of uploads of member data that this node accepts per second, from all peers together. Merging them is
# costly, because one upload can have 1 MiB.
_MAX_PUSHES_PER_SECOND = 32


class InputDispatcher:
    """Routes each packet, timer and TCP result to the protocol component that handles it.

    The components never call this class.
    """

    def __init__(self, core: NodeCore, parts: NodeParts) -> None:
        self._core = core
        self._parts = parts
        self.reader: PacketReader = PacketReader(core, parts)
        self._ping_handler = PingHandler(core, parts)
        self._periodic_tasks = PeriodicTasks(core, parts)
        self._push_limit = RateLimit(_MAX_PUSHES_PER_SECOND)
        self._corrected_at: dict[bytes, float] = {}
        self._timer_handlers: dict[Purpose, Callable[[Token, float], None]] = {
            Purpose.PROBE: lambda _, now: self._periodic_tasks.run_protocol_period(now),
            Purpose.DIRECT: lambda token, now: parts.prober.start_indirect_probe(token.number, now),
            Purpose.ROUND: lambda token, now: parts.prober.end_unacked_round(token.number, now),
            Purpose.RELAY: lambda token, _: parts.responder.on_relay_deadline(token.number),
            Purpose.SUSPICION: lambda token, now: parts.suspicions.declare_dead_if_due(token.key, now),
            Purpose.ROLL_CALL: lambda _, now: parts.prober.start_roll_call(now),
            Purpose.GOSSIP: lambda _, now: parts.broadcaster.on_gossip_tick(now),
            Purpose.PULL: lambda _, now: parts.sections.pull_due_sections(now),
            Purpose.UPDATE: lambda _, now: parts.direct_updater.on_send_timer(now),
            Purpose.OFFER: parts.direct_updater.on_offer_timer,
            Purpose.BATCH: lambda token, now: parts.direct_updater.collector.send_next_batch(token.number, now),
            Purpose.SYNC: lambda token, _: parts.stream_sync.start_scheduled_sync(token.number),
            Purpose.PAGE: lambda token, now: parts.datagram_sync.send_next_request_or_give_up(token.number, now),
            Purpose.EXTRA: lambda _, __: parts.stream_sync.sync_with_random_member(),
            Purpose.JOIN: lambda token, _: parts.joiner.on_join_retry_timer(token.number),
            Purpose.IDENTITY_CHECK: lambda token, now: parts.refuter.on_identity_check_unanswered(token.number, now),
            Purpose.IDENTITY_PING: lambda token, now: parts.refuter.send_identity_ping(token.number, now),
            Purpose.PROOF: parts.stream_senders.on_udp_timeout,
            Purpose.BACKLOG: lambda _, now: parts.merger.backlog.merge_next_slice(now),
            Purpose.LEAVE: lambda token, _: parts.leave.repeat_announcement(token.number),
        }

    def handle_datagram(self, data: bytes, source: Address, now: float) -> None:
        """Decodes a received datagram, and passes its message to the handler for that type of message."""
        message = self.reader.read_message(data, source, now, datagram=True)
        if message is None:
            return
        if message.sender.node_id == self._core.identity.node_id:
            self._on_message_with_own_id(message, source, now)
            return
        self._record_contact(now)
        free_bytes = len(data) - self._core.frames.overhead
        match message:
            case SyncPageRequest():
                self._on_sync_page_request(message, free_bytes, source, now)
            case SyncPageReply():
                self._parts.datagram_sync.on_page_reply(message, now)
            case Ack() if self._parts.stream_senders.on_ack(message, now):
                pass  # The ack answered a ping that checked the address of a TCP client, and needs nothing more.
            case _:
                self._on_message(message, source, free_bytes, now)

    def handle_stream_request(self, payload: bytes, source: Address, now: float) -> bytes | None:
        """Handles a request that arrived over TCP. Returns the frame of the reply, or None if there is no reply."""
        message = self.reader.read_message(payload, source, now, datagram=False)
        if message is None:
            return None
        if message.sender.node_id != self._core.identity.node_id:
            self._record_contact(now)
        reply = self._build_tcp_reply(message, source, len(payload), now)
        if reply is None:
            return None
        return self._core.build_stream_frame(reply, source)

    def handle_timer(self, token: Token, now: float) -> None:
        """Passes an expired timer to the protocol component that set it."""
        self._timer_handlers[token.purpose](token, now)

    def handle_tcp_outcome(self, token: Token, outcome: Outcome, now: float) -> None:
        """Passes the reply to a TCP request, or its failure, to the protocol component that made the request."""
        parts = self._parts
        if isinstance(outcome, bytes):
            self._record_contact(now)
        match token.purpose:
            case Purpose.JOIN:
                parts.joiner.on_sync_outcome(token.number, outcome, now)
            case Purpose.SYNC:
                parts.stream_sync.on_sync_outcome(token.number, outcome, now)
            case Purpose.PULL:
                parts.sections.on_pull_outcome(token.number, outcome, now)
            case Purpose.PROOF:
                parts.stream_senders.on_tcp_ping_outcome(token, outcome, now)
            case Purpose.FALLBACK:
                if ack := parts.prober.on_tcp_ping_outcome(token.number, outcome, now):
                    self._on_tcp_ack(ack, now)
            case _:
                # This was an upload of member data to a peer. Its result can be ignored: if it was lost, the two member
                # tables still differ, which starts another exchange.
                pass

    def _record_contact(self, now: float) -> None:
        """Records that a packet arrived from a peer. If this node was reported as cut off, reports that it is not."""
        if self._core.health.record_contact(now):
            self._core.emit(Isolation(isolated=False))

    def _on_message_with_own_id(self, message: Message, source: Address, now: float) -> None:
        """Handles a packet whose sender has this node's own id.

        Such pings and acks occur when a node checks whether a clone uses its id. Other messages are ignored.
        """
        if isinstance(message, Ping):
            self._core.send_datagram(self._parts.responder.build_ack(message, (), wire.PING_BYTES, now), source)
        elif isinstance(message, Ack) and not self._parts.stream_senders.on_ack(message, now):
            self._parts.refuter.on_identity_check_ack(message, now)

    def _on_message(self, message: Message, source: Address, free_bytes: int, now: float) -> None:
        """Merges the updates in a member's datagram, then handles the message by its type.

        If the datagram had outdated member statuses, its sender gets the newer ones. An unknown sender's datagram is
        not merged.

        `free_bytes` is the size of the received payload, which limits a reply to an unverified address.
        """
        parts = self._parts
        if not parts.unknown_senders.is_trusted_sender(message):
            self._on_unknown_sender(message, source, free_bytes, now)
            return

        address = parts.unknown_senders.sender_address(message, source)
        outdated_ids = parts.merger.merge_message(message, address, now).outdated_ids
        verified_address = parts.unknown_senders.verified_address(message)
        if verified_address is not None:
            self._core.record_reached_address(message.sender.node_id, verified_address)

        match message:
            case GossipMessage():
                pass  # A gossip message has only updates, which are merged already.
            case Ping():
                self._ping_handler.on_member_ping(message, outdated_ids, free_bytes, source, now)
                # Skip the correction of outdated statuses below, because the ack already carries the newer ones.
                return
            case Ack():
                self._on_ack(message, source, now)
            case PingRequest():
                parts.responder.relay_ping(message, source, now)
            case Nack():
                parts.prober.on_nack(message, now)
            case NotMeReply():
                parts.refuter.on_identity_check_unanswered(message.request_id, now)
                parts.prober.on_not_me(message, now)
            case _:
                self._core.count("stream messages in datagrams")
        if outdated_ids:
            self._correct_outdated_statuses(message.sender.node_id, outdated_ids, free_bytes, source, now)

    def _on_unknown_sender(self, message: Message, source: Address, free_bytes: int, now: float) -> None:
        """Handles an unknown sender's message without merging it, and pings the sender to verify its address."""
        if isinstance(message, Ping):
            self._ping_handler.on_unknown_sender_ping(message, free_bytes, source, now)
            return
        if isinstance(message, NotMeReply):
            self._parts.refuter.on_identity_check_unanswered(message.request_id, now)
        self._parts.unknown_senders.ping_to_verify(source, free_bytes, now)

    def _on_ack(self, ack: Ack, source: Address, now: float) -> None:
        """Handles an ack over UDP, by passing it to the component that sent the ping.

        The ping may have looked for a clone of this node, or been sent on behalf of another member. Otherwise it was
        this node's own probe or diagnostic ping. An ack to those that came without a relay is also checked for a
        suspicion of this node, and for a member table that differs.
        """
        parts = self._parts
        if parts.refuter.on_identity_check_ack(ack, now) or parts.responder.forward_ack(ack):
            return
        relayed = bool(ack.flags & MessageFlag.RELAYED)
        parts.merger.merge_summary(ack, now)
        if not relayed:
            parts.refuter.refute_status_in_ack(ack, now)
        parts.diagnostic_pings.on_ack(ack)
        parts.prober.on_ack(ack, None if relayed else source, now)
        if not relayed:
            parts.stream_sync.sync_if_hashes_differ(ack, now)

    def _on_tcp_ack(self, ack: Ack, now: float) -> None:
        """Merges the ack of a ping over TCP. Schedules an exchange of member tables if the sender's table differs."""
        parts = self._parts
        parts.merger.merge_message(ack, ack.items.address, now)
        parts.merger.merge_summary(ack, now)
        if address := self._core.table.address_of(ack.sender.node_id):
            self._core.record_reached_address(ack.sender.node_id, address)
        parts.stream_sync.sync_if_hashes_differ(ack, now)

    def _correct_outdated_statuses(
        self, peer: bytes, outdated_ids: tuple[bytes, ...], free_bytes: int, to: Address, now: float
    ) -> None:
        """Sends `peer` the current statuses of the members in `outdated_ids`, for which it has sent old ones.

        A peer gets at most one such correction a second, and only at its address in the member table.
        """
        core = self._core
        peer_entry = core.table.get(peer)
        if core.is_checking_identity or peer_entry is None or peer_entry.status.address != to:
            return
        if now - self._corrected_at.get(peer, NEVER) < _CORRECTION_INTERVAL_SECONDS:
            return

        is_verified = peer_entry.validated_address == to
        entries = core.table.entries(outdated_ids)
        if is_verified:
            rows = [core.table.packed_row(entry) for entry in entries]
        else:
            # The address may be forged, so the reply must not exceed the request. Leave out the optional fields.
            rows = [core.table.packed_status(entry) for entry in entries]

        reply_bytes = wire.max_reply_bytes(free_bytes, validated=is_verified)
        body = wire.parts_that_fit(rows, reply_bytes - wire.HEADER_BYTES - len(core.own_address_item()))
        if body:
            put_bounded(self._corrected_at, peer, now, _MAX_CORRECTED_PEERS)
            core.send_datagram(core.pack_message(wire.GOSSIP, body), to)

    def _on_sync_page_request(self, page: SyncPageRequest, free_bytes: int, source: Address, now: float) -> None:
        """Replies to a peer that asks over UDP for the next part of this node's member table.

        The reply is never longer than the request, so that a forged source address gains no amplification.
        """
        parts = self._parts
        # Rate-limit only the first request of a table exchange. Over the limit, suggest other members to ask.
        redirect_rows: Iterable[bytes] | None = None
        if page.items.position is not None and page.items.position.is_start:
            is_joining = bool(page.flags & MessageFlag.JOINING)
            redirect_rows = parts.sync_server.suggest_other_peers_if_busy(
                page.sender.node_id, joining=is_joining, now=now
            )

        free_bytes = min(free_bytes, PAYLOAD_BYTES)
        is_trusted = parts.unknown_senders.is_trusted_sender(page)
        if not is_trusted:
            # Ping an unknown sender to verify its address, and shorten the reply by the size of that ping.
            free_bytes -= self._core.frames.overhead
            parts.unknown_senders.ping_to_verify(source, free_bytes - EMPTY_PAGE_BYTES, now)
            free_bytes -= wire.PING_BYTES + len(self._core.own_address_item())

        reply = parts.datagram_sync.serve_page(page, free_bytes, now, redirect_rows=redirect_rows, merge=is_trusted)
        self._core.send_datagram(reply, source)
        if is_trusted:
            self._mark_joined_if_not_alone()

    def _mark_joined_if_not_alone(self) -> None:
        """Marks this node as joined if it knows an alive or suspect member. Called after a peer fetched its table."""
        if self._core.table.living:
            self._parts.joiner.mark_joined()

    def _build_tcp_reply(self, message: Message, source: Address, size: int, now: float) -> bytes | None:
        """Handles a TCP request of `size` bytes by its type, and returns the reply.

        Returns None for an unexpected request, and for an upload of member data while this node is overloaded. Also
        returns None for a request to the agent itself (`CallRequest`), which the agent answers later.
        """
        parts, core = self._parts, self._core

        def merge() -> None:
            parts.stream_senders.merge_when_verified(
                message, source, size, lambda later: self._merge_tcp_request(message, later), now
            )

        match message:
            case Ping():
                return self._ping_handler.answer_tcp_ping(message, size, source, now)
            case SyncRequest():
                return parts.sync_server.serve_sync(message, source[0], now, merge=merge)
            case PushRequest():
                if not self._push_limit.try_acquire(now) or parts.merger.backlog.is_full:
                    core.count("pushes refused")
                    return None
                merge()
                return core.pack_message(wire.PUSHED)
            case PullRequest():
                return parts.sections.serve_pull(message, now)
            case CallRequest():
                self._on_call_request(message)
                return None
            case _:
                core.count("unexpected requests")
                return None

    def _merge_tcp_request(self, message: Message, now: float) -> None:
        """Merges the member data in a peer's TCP request. Called once the peer's address is verified."""
        self._parts.merger.merge_message(message, message.items.address, now)
        if isinstance(message, SyncRequest):
            self._mark_joined_if_not_alone()

    def _on_call_request(self, call: CallRequest) -> None:
        """Passes another agent's request on to the local agent, but only if the sender is a known member.

        The address that the sender advertises must match the member table. The source address of the TCP connection is
        not checked, because NAT may have changed it.
        """
        core, sender = self._core, call.sender.node_id
        entry = core.table.get(sender)
        if (
            not call.items.body
            or entry is None
            or entry.is_tombstone
            or not self._parts.stream_senders.is_known_sender(call)
        ):
            core.count("calls of strangers")  # The counter's name is a JSON key in `shoal status`: do not change it.
        else:
            core.emit(AnswerCall(sender, call.request_id, call.items.body))
