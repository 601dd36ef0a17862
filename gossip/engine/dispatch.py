"""Handles incoming datagrams and stream requests: opens the frame, limits the rate, parses, and calls the right part.

Each input is finished before the next one. Waiting datagrams stay in the socket's buffer, which is limited.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ..state.core import Core
from ..state.entry import NEVER
from ..state.rate_limits import BusySeconds, RateLimit, Refusals, SourceLimit
from ..values.address import address_text
from ..values.effects import AnswerCall, Isolation
from ..values.errors import FrameRefused, FrameReplayed, KeyUnknown, TypeUnknown, WireError
from ..values.member import Address
from ..values.vitals import PACKED_BYTES as VITALS_BYTES
from ..wire import codec as wire
from ..wire.frames import PAYLOAD_BYTES
from ..wire.items import pack_row
from ..wire.messages import (
    ANYONE,
    Ack,
    Call,
    Flag,
    Gossip,
    Message,
    Nack,
    NotMe,
    Page,
    Paged,
    Ping,
    PingRequest,
    Pull,
    Push,
    Row,
    Sync,
)
from ..wire.packing import fitting, room_for
from .parts import NodeParts

_CORRECTION_SECONDS = 1.0  # a peer is corrected at most this often
_MOST_CORRECTED = 1024
_NOT_ME_A_SECOND = 50
_PUSHES_A_SECOND = 32
# Rate limit for pinging members that use a key unknown to this node, so that they answer with another key. Finding the
# member scans the whole table.
_KEY_PINGS_A_SECOND = 4


class Dispatch:
    """Handles all input from the network."""

    def __init__(self, core: Core, parts: NodeParts) -> None:
        self._core = core
        self._parts = parts
        self._sources = SourceLimit()
        self._not_me = RateLimit(_NOT_ME_A_SECOND)
        self._pushes = RateLimit(_PUSHES_A_SECOND)
        self._key_pings = RateLimit(_KEY_PINGS_A_SECOND)
        self._corrected: dict[bytes, float] = {}
        self._refused: dict[str, Refusals] = {}
        self.refused_seconds: BusySeconds = BusySeconds()

    def receive(self, data: bytes, source: Address, now: float) -> None:
        """Handles one datagram."""
        message = self._opened(data, source, now, datagram=True)
        if message is None:
            return
        if message.sender.node_id == self._core.identity.node_id:
            self._on_own_id(message, source, now)
            return
        self.heard(now)
        room = len(data) - self._core.frames.overhead
        match message:
            case Page():
                self._page(message, room, source, now)
            case Paged():
                self._parts.paged(self._parts.datagram_sync.take(message, now), now)
            case Ack() if self._parts.stream_senders.acked(message, now):
                pass
            case _:
                self._on_message(message, source, room, now)

    def serve(self, payload: bytes, source: Address, now: float) -> bytes | None:
        """Handles one stream request. Returns the frame of the reply, or None."""
        message = self._opened(payload, source, now, datagram=False)
        if message is None:
            return None
        if message.sender.node_id != self._core.identity.node_id:
            self.heard(now)
        reply = self._reply(message, source, len(payload), now)
        return None if reply is None else self._core.streamed(reply, source)

    @property
    def refused(self) -> int:
        """Number of refused packets since the last log event `packet.refused`."""
        return sum(refusals.waiting for refusals in self._refused.values())

    def heard(self, now: float) -> None:
        """Records that a valid packet arrived. Ends the isolation of this node."""
        if self._core.health.heard(now):
            self._core.emit(Isolation(isolated=False))

    def _opened(self, data: bytes, source: Address, now: float, *, datagram: bool) -> Message | None:
        core = self._core
        try:
            payload = core.frames.unwrap(data, source)
            if datagram and not self._sources.take(source, now):
                core.count("packets over the limit of their source")
                return None
            return wire.decode(payload)
        except FrameReplayed as refusal:
            core.count(f"refused: {refusal.place}")
        except FrameRefused as refusal:
            core.count(f"refused: {refusal.place}")
            self._note(refusal, source, now)
            if datagram and isinstance(refusal, KeyUnknown):
                self._ping_in_our_key(len(data), source, now)
        except WireError as error:
            core.count(f"malformed: {error.place}")
            if not isinstance(error, TypeUnknown):
                # The frame is whole, so a member, or another holder of the key, sent these values.
                self._note(error, source, now)
        return None

    def _note(self, refusal: WireError, source: Address, now: float) -> None:
        refused = self._refused.setdefault(refusal.place, Refusals())
        self.refused_seconds.take(now)
        packets, others = refused.take(source, now)
        if packets:
            also = {"others": ", ".join(map(address_text, others))} if others else {}
            self._core.note("packet.refused", source=address_text(source), reason=str(refusal), packets=packets, **also)

    def _ping_in_our_key(self, size: int, source: Address, now: float) -> None:
        """Pings a member whose packet used a key that is not installed here, for example because this node was paused.

        The member then answers with a key that this node has.
        """
        overhead = self._core.frames.overhead
        if wire.PING_BYTES + overhead <= size and self._key_pings.take(now) and self._parts.joiner.is_member(source):
            self._parts.unknown_senders.ping(source, now)

    def _on_own_id(self, message: Message, source: Address, now: float) -> None:
        """Handles a packet with this node's own id, which is legal only in the search for a clone."""
        if isinstance(message, Ping):
            self._core.send(self._parts.responder.to_ping(message, (), wire.PING_BYTES, now), source)
        elif isinstance(message, Ack) and not self._parts.stream_senders.acked(message, now):
            self._parts.refutation.acked(message, now)

    def _on_message(self, message: Message, source: Address, room: int, now: float) -> None:
        parts = self._parts
        if not parts.unknown_senders.believed(message):
            self._on_unknown_sender(message, source, room, now)
            return
        place = parts.unknown_senders.place(message, source)
        outdated = parts.apply.hear(message.sender, place, message.items, now).outdated
        if (asked := parts.unknown_senders.answered(message)) is not None:
            self._core.reached(message.sender.node_id, asked)
        match message:
            case Gossip():
                pass
            case Ping():
                self._answer(message, outdated, room, source, now)
                return
            case Ack():
                self._take_ack(message, source, now)
            case PingRequest():
                parts.responder.ping_for(message, source, now)
            case Nack():
                parts.prober.nacked(message, now)
            case NotMe():
                parts.refutation.unanswered(message.request, now)
                parts.prober.not_me(message, now)
            case _:
                self._core.count("stream messages in datagrams")
        if outdated:
            self._correct(message.sender.node_id, outdated, room, source, now)

    def _on_unknown_sender(self, message: Message, source: Address, room: int, now: float) -> None:
        """Ignores the contents of an unknown sender's message.

        Answers its ping, then uses the remaining byte budget for a ping that proves its address. A ping that this
        node would have to refute gets only the second; its sender repeats it as a member.
        """
        if isinstance(message, Ping) and not self._parts.responder.accuses(message):
            if self._is_for_another(message, source, now):
                return
            ack = self._parts.responder.to_ping(message, (), min(room, wire.ACK_BYTES + VITALS_BYTES), now)
            self._core.send(ack, source)
            room -= len(ack) + self._core.frames.overhead
        elif isinstance(message, NotMe):
            self._parts.refutation.unanswered(message.request, now)
        self._parts.unknown_senders.ask_for_proof(source, room, now)

    def _is_for_another(self, ping: Ping, source: Address, now: float) -> bool:
        """Returns True if a ping is for another node id, after telling the sender.

        Also checks how the sender sees this node.
        """
        core, responder = self._core, self._parts.responder
        responder.judge_view(ping, now)
        if not responder.meant_for_another(ping):
            return False
        if self._not_me.take(now):
            core.send(core.message(wire.NOT_ME, request=ping.request), source)
        return True

    def _answer(self, ping: Ping, outdated: tuple[bytes, ...], room: int, source: Address, now: float) -> None:
        core, parts = self._core, self._parts
        parts.apply.report(ping, now)
        if self._is_for_another(ping, source, now):
            return
        if ping.target == core.identity.node_id:
            parts.reachability.pinged(now)
        entry = core.table.get(ping.sender.node_id)
        validated = entry is not None and entry.validated == source
        astray = entry is not None and entry.claim.address != source and ping.items.address is None
        ack = parts.responder.to_ping(
            ping, outdated, room_for(room, validated=validated), now, seen=source if astray else None
        )
        core.send(ack, source)
        parts.stream_sync.compare(ping.sender, ping.flags, ping.summary, now)

    def _take_ack(self, ack: Ack, source: Address, now: float) -> None:
        parts = self._parts
        if parts.refutation.acked(ack, now) or parts.responder.pass_on(ack, now):
            return
        relayed = bool(ack.flags & Flag.RELAYED)
        parts.apply.report(ack, now)
        if not relayed:
            parts.responder.judge_ack(ack, now)
        parts.echoes.acked(ack)
        parts.prober.acked(ack, None if relayed else source, now)
        if not relayed:
            parts.stream_sync.compare(ack.sender, ack.flags, ack.summary, now)

    def _correct(self, peer: bytes, outdated: tuple[bytes, ...], room: int, to: Address, now: float) -> None:
        """Sends newer claims to a peer with older ones, at most once a second, and only to a member's known address."""
        core = self._core
        entry = core.table.get(peer)
        if core.paused or entry is None or entry.claim.address != to:
            return
        if now - self._corrected.get(peer, NEVER) < _CORRECTION_SECONDS:
            return
        validated = entry.validated == to
        known = [entry for entry in map(core.table.get, outdated) if entry is not None]
        # Without section versions, a row is no longer than the one that it corrects.
        rows = [core.table.packed(each) if validated else pack_row(Row(each.told().claim)) for each in known]
        body = fitting(rows, room_for(room, validated=validated) - wire.HEADER_BYTES - len(core.origin()))
        if not body:
            return
        if len(self._corrected) >= _MOST_CORRECTED:
            self._corrected.clear()
        self._corrected[peer] = now
        core.send(core.message(wire.GOSSIP, body), to)

    def _page(self, page: Page, room: int, source: Address, now: float) -> None:
        """Answers one page of a sync without TCP. The reply is never longer than the request, whoever sent it."""
        parts = self._parts
        busy: Iterable[bytes] | None = None
        if page.items.place is not None and page.items.place.begins:
            busy = parts.sync_server.refused(page.sender.node_id, joining=bool(page.flags & Flag.JOINING), now=now)
        room = min(room, PAYLOAD_BYTES)
        known = parts.unknown_senders.believed(page)
        if not known:
            parts.unknown_senders.ask_for_proof(source, room, now)
            room -= wire.PING_BYTES + len(self._core.origin()) + self._core.frames.overhead
        self._core.send(parts.datagram_sync.serve(page, room, now, busy=busy, heed=known), source)
        if known:
            self._met()

    def _met(self) -> None:
        """Records that another node compared tables with this one, so this node has joined."""
        if self._core.table.live:
            self._parts.joiner.met()

    def _reply(self, message: Message, source: Address, size: int, now: float) -> bytes | None:
        parts, core = self._parts, self._core

        def heed() -> None:
            parts.stream_senders.when_proven(message, source, size, lambda later: self._merge(message, later), now)

        match message:
            case Ping():
                return self._ack_by_stream(message, source, heed, now)
            case Sync():
                return parts.sync_server.serve(message, source[0], now, heed=heed)
            case Push():
                if not self._pushes.take(now) or parts.backlog.is_full:
                    core.count("pushes refused")
                    return None
                heed()
                return core.message(wire.PUSHED)
            case Pull():
                return parts.sections.serve(message, now)
            case Call():
                self._call(message)
                return None
            case _:
                core.count("unexpected requests")
                return None

    def _merge(self, message: Message, now: float) -> tuple[bytes, ...]:
        """Merges the request of a stream whose sender is proven. Returns the nodes of which it has older claims."""
        parts = self._parts
        outdated = parts.apply.hear(message.sender, message.items.address, message.items, now).outdated
        if isinstance(message, Sync):
            self._met()
        elif isinstance(message, Ping):
            parts.apply.report(message, now)
            parts.responder.judge_view(message, now)
        return outdated

    def _call(self, call: Call) -> None:
        """Passes a call to the agent. Refuses callers that are not in the member table with the claimed address."""
        core, sender = self._core, call.sender.node_id
        entry = core.table.get(sender)
        if not call.items.body or entry is None or entry.ghost or not self._parts.stream_senders.is_known(call):
            core.count("calls of strangers")
        else:
            core.emit(AnswerCall(sender, call.request, call.items.body))

    def _ack_by_stream(self, ping: Ping, source: Address, heed: Callable[[], None], now: float) -> bytes:
        """Answers a ping over TCP, and merges its contents: a node without UDP can send them only this way."""
        parts, core = self._parts, self._core
        outdated: tuple[bytes, ...] = ()
        if parts.stream_senders.is_proven(ping, source):
            outdated = self._merge(ping, now)
        elif ping.target != ANYONE:  # otherwise two strangers could ask each other for proof without end
            heed()
        if ping.target == core.identity.node_id and parts.stream_senders.is_known(ping):
            parts.reachability.pinged(now)
            parts.stream_sync.compare(ping.sender, ping.flags, ping.summary, now)
        if parts.responder.meant_for_another(ping):
            return core.message(wire.NOT_ME, request=ping.request)
        return parts.responder.to_ping(ping, outdated, PAYLOAD_BYTES, now)
