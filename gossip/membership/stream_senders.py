"""Decides whether the request of a stream is merged: at once, after its sender answered a ping, or not at all.

    a member, from the host where it is known       at once
    anybody else, from the host that it claims      after it answered a ping at the claimed address, by UDP or else TCP
    from another host than it claims                not at all; the address is pinged if its ack could bring news

The TCP handshake proves the source host, but not that an agent runs there, nor the id in the header. If it were
enough, one connection could add a member, make all others probe a third address (memberlist#371, over TCP), or say
that a member left. Even an unknown sender's claim about itself is unsafe: gossip would make it a member on all nodes.

The request is answered in every case, so a joining node does not wait for the proof. A member behind a router that
changes addresses loses little: its datagrams are merged, and so are its replies to the requests of this node.

`engine/dispatch` and `engine/ping_handler` ask it before they merge a request.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import attrs

from ..state.core import NodeCore
from ..state.rate_limits import RateLimit
from ..values.effects import Outcome, Purpose, Token
from ..values.member import Address
from ..wire import codec as wire
from ..wire.messages import Ack, Message
from .message_merger import MessageMerger
from .unknown_senders import UnknownSenderVerifier

# Limits of requests that wait for their sender's ack. Above a limit, the host that uses the most loses its oldest
# requests, so that it cannot block other hosts.
MAX_WAITING = 128
MAX_WAITING_BYTES = 2 * wire.MAX_STREAM_BYTES
# Limits of open pings over TCP, in total and to one host. Without them, unproven senders could use up all sockets.
MAX_STREAMS, MAX_STREAMS_PER_HOST = 64, 16
# Rate limit for pinging members that may have returned, but whose stream comes from another host.
_RETURNS_A_SECOND = 10
_UNPROVEN = "streams with an unproven address"

MergeCallback = Callable[[float], object]
"""Merges one request; the argument is the current time."""


@attrs.define
class _PendingVerification:
    """One ping, and the requests that wait for its answer."""

    address: Address
    request_id: int
    merges: list[MergeCallback] = attrs.Factory(list[MergeCallback])
    size: int = 0
    """Bytes of the waiting requests."""


class StreamSenderVerifier:
    """Checks the senders of streams, and keeps each request until its sender has answered a ping."""

    def __init__(self, core: NodeCore, merger: MessageMerger, unknown_senders: UnknownSenderVerifier) -> None:
        self._core = core
        self._merger = merger
        self._unknown_senders = unknown_senders
        self._waiting: dict[bytes, _PendingVerification] = {}
        self._streams: dict[Token, str] = {}
        """The host of each open ping over TCP."""
        self._returns = RateLimit(_RETURNS_A_SECOND)

    def is_known_sender(self, message: Message) -> bool:
        """Returns True if the sender is another member, and claims an address at which it is known."""
        return message.items.address in self._known_sender_addresses(message)

    def is_verified_sender(self, message: Message, source: Address) -> bool:
        """Returns True if the sender is known, and the stream comes from its host."""
        at_home = any(host == source[0] for host, _ in self._known_sender_addresses(message))
        return at_home and self.is_known_sender(message) and _claims_one_address(message)

    def _known_sender_addresses(self, message: Message) -> list[Address]:
        entry = self._core.table.get(message.sender.node_id)
        if entry is None or entry is self._core.me:
            return []
        return [address for address in (entry.status.address, entry.validated_address) if address is not None]

    def merge_when_verified(
        self, message: Message, source: Address, size: int, merge: MergeCallback, now: float
    ) -> None:
        """Calls `merge` now, after the sender's ack, or never (see the module docstring). `size`: request bytes."""
        core, sender, claimed = self._core, message.sender.node_id, message.items.address
        if self.is_verified_sender(message, source):
            merge(now)
        elif claimed is None or claimed == core.address or not _claims_one_address(message):
            core.count(_UNPROVEN)
        elif claimed[0] == source[0]:
            self._queue_until_acked(sender, claimed, merge, size, now)
        else:
            core.count(_UNPROVEN)
            if not self.is_known_sender(message):
                self._unknown_senders.ping_rate_limited(claimed, now)
            elif self._sender_has_returned(message) and self._returns.try_acquire(now):
                # Merge only the ack, not the request. Without UDP, a member shown dead has no other way to rejoin.
                self._queue_until_acked(sender, claimed, lambda _: None, 0, now)

    def _sender_has_returned(self, message: Message) -> bool:
        entry = self._core.table.get(message.sender.node_id)
        return entry is not None and (not entry.is_living or message.sender > entry.status[:3])

    def _queue_until_acked(self, sender: bytes, address: Address, merge: MergeCallback, size: int, now: float) -> None:
        """Queues a request until its sender acks a ping. Sends that ping unless one is already pending."""
        waiting = self._waiting.get(sender)
        if waiting is None or waiting.address != address:
            waiting = self._waiting[sender] = _PendingVerification(
                address, self._unknown_senders.ping_address(address, now)
            )
            self._core.set_timer(Purpose.PROOF, self._core.settings.probe_timeout, sender, waiting.request_id)
        waiting.merges.append(merge)
        waiting.size += size
        self._evict_over_limit(lambda proof: len(proof.merges), MAX_WAITING)
        self._evict_over_limit(lambda proof: proof.size, MAX_WAITING_BYTES)

    def _evict_over_limit(self, used: Callable[[_PendingVerification], int], limit: int) -> None:
        by_host = Counter[str]()
        for proof in self._waiting.values():
            by_host[proof.address[0]] += used(proof)
        while by_host.total() > limit:
            ((host, _),) = by_host.most_common(1)
            oldest = next(sender for sender, proof in self._waiting.items() if proof.address[0] == host)
            by_host[host] -= used(self._waiting[oldest])
            self._drop_requests_of(oldest)

    def _drop_requests_of(self, sender: bytes) -> None:
        self._core.counters[_UNPROVEN] += len(self._waiting.pop(sender).merges)

    def _pending_verification(self, sender: bytes, request_id: int) -> _PendingVerification | None:
        waiting = self._waiting.get(sender)
        return waiting if waiting is not None and waiting.request_id == request_id else None

    def on_ack(self, ack: Ack, now: float) -> bool:
        """Merges the requests that waited for this ack. Returns False if none did."""
        sender = ack.sender.node_id
        waiting = self._pending_verification(sender, ack.request_id)
        # Ignore an ack from this process itself. Compare boot ids, because a clone has the same node id.
        if waiting is None or ack.items.boot_id == self._core.identity.boot_id:
            return False
        del self._waiting[sender]
        for merge in waiting.merges:
            merge(now)
        self._merger.merge_message(ack, waiting.address, now)
        self._core.record_reached_address(sender, waiting.address)
        return True

    def on_udp_timeout(self, token: Token, now: float) -> None:
        """Handles the timeout of the UDP ping to a stream's sender: retries over TCP, because UDP may be blocked."""
        core, waiting = self._core, self._pending_verification(token.key, token.number)
        if waiting is None:
            return
        hosts = list(self._streams.values())
        if len(hosts) >= MAX_STREAMS or hosts.count(waiting.address[0]) >= MAX_STREAMS_PER_HOST:
            self._drop_requests_of(token.key)
        else:
            self._streams[token] = waiting.address[0]
            ping = self._unknown_senders.build_verification_ping(waiting.request_id, now)
            core.send_tcp_request(token, waiting.address, ping, 2 * core.settings.probe_interval)

    def on_tcp_ping_outcome(self, token: Token, outcome: Outcome, now: float) -> None:
        """Takes the outcome of the ping over TCP. Without an ack, the sender's requests are dropped."""
        self._streams.pop(token, None)
        reply = self._core.decode_reply(outcome)
        if isinstance(reply, Ack):
            self.on_ack(reply, now)
        if self._pending_verification(token.key, token.number) is not None:
            self._drop_requests_of(token.key)


def _claims_one_address(message: Message) -> bool:
    """Returns False if the sender's row and its address item differ. Only the address item is verified."""
    own = (row.status for row in message.items.rows if row.status.node_id == message.sender.node_id)
    return all(status.address == message.items.address for status in own)
