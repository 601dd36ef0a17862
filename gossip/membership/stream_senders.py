"""Decides whether a request over TCP (a *stream*) is merged: at once, after its sender acked a ping, or not at all.

    a member, from the host where it is known        at once
    anybody else, from the host that it advertises   after it acked a ping at that address, by UDP or else TCP
    from another host than it advertises             not at all; the address is pinged if its ack could bring an update

The TCP handshake proves the source host, but not that an agent runs there, nor the id in the header. If it were
enough, one connection could add a member, make all others probe a third address (memberlist#371, over TCP), or say
that a member left. Even an unknown sender's own status is unsafe: gossip would make it a member on all nodes.

The request is answered in every case, so a joining node does not wait for the verification. A member behind a router
that changes addresses loses little: its datagrams are merged, and so are its replies to the requests of this node.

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

# Maximum number and bytes of TCP requests that wait until their sender is verified. Above a limit, the host that uses
# the most loses its oldest requests, so that it cannot block other hosts.
MAX_WAITING = 128
MAX_WAITING_BYTES = 2 * wire.MAX_STREAM_BYTES
# Maximum open TCP pings, in total and per host, so that unverified senders cannot use up all sockets.
MAX_STREAMS, MAX_STREAMS_PER_HOST = 64, 16
# Rate limit for pinging a member that seems to have restarted or recovered, but whose TCP connection comes from a host
# other than its advertised one.
_REJOIN_PINGS_PER_SECOND = 10
_UNVERIFIED_COUNTER = "streams with an unproven address"

MergeCallback = Callable[[float], object]
"""Merges one request; the argument is the current time."""


@attrs.define
class _PendingVerification:
    """A ping that verifies a sender's address, and the sender's TCP requests that wait for the ack."""

    address: Address
    request_id: int
    merges: list[MergeCallback] = attrs.Factory(list[MergeCallback])
    size: int = 0
    """Bytes of the waiting requests."""


class TcpSenderVerifier:
    """Holds back TCP requests from unverified senders until the sender has acked a ping."""

    def __init__(self, core: NodeCore, merger: MessageMerger, unknown_senders: UnknownSenderVerifier) -> None:
        self._core = core
        self._merger = merger
        self._unknown_senders = unknown_senders
        self._waiting: dict[bytes, _PendingVerification] = {}
        self._streams: dict[Token, str] = {}
        """The target host of each unfinished TCP ping, by its token."""
        self._rejoin_ping_limit = RateLimit(_REJOIN_PINGS_PER_SECOND)

    def is_known_sender(self, message: Message) -> bool:
        """Returns True if the sender is another member, and advertises an address that the table has for it."""
        return message.items.address in self._known_sender_addresses(message)

    def is_verified_sender(self, message: Message, source: Address) -> bool:
        """Returns True if the sender is a member that advertises a known address and connects from a known host."""
        is_known_host = any(host == source[0] for host, _ in self._known_sender_addresses(message))
        return is_known_host and self.is_known_sender(message) and _advertises_one_address(message)

    def _known_sender_addresses(self, message: Message) -> list[Address]:
        entry = self._core.table.get(message.sender.node_id)
        if entry is None or entry is self._core.me:
            return []
        return [address for address in (entry.status.address, entry.validated_address) if address is not None]

    def merge_when_verified(
        self, message: Message, source: Address, size: int, merge: MergeCallback, now: float
    ) -> None:
        """Calls `merge` for a TCP request once its sender is verified: now, after the sender acks a ping, or never.

        `source` is the peer address of the connection, and `size` is the size of the request in bytes.
        """
        core, sender, advertised = self._core, message.sender.node_id, message.items.address
        if self.is_verified_sender(message, source):
            merge(now)
        elif advertised is None or advertised == core.address or not _advertises_one_address(message):
            core.count(_UNVERIFIED_COUNTER)
        elif advertised[0] == source[0]:
            self._queue_until_acked(sender, advertised, merge, size, now)
        else:
            core.count(_UNVERIFIED_COUNTER)
            if not self.is_known_sender(message):
                self._unknown_senders.ping_unless_rate_limited(advertised, now)
            elif self._sender_seems_to_rejoin(message) and self._rejoin_ping_limit.try_acquire(now):
                # Ping the member, so that its ack marks it alive again; the empty callback drops the request itself. If
                # UDP is blocked, a member that was declared dead has no other way to rejoin.
                self._queue_until_acked(sender, advertised, lambda _: None, 0, now)

    def _sender_seems_to_rejoin(self, message: Message) -> bool:
        """Returns True if the sender is stored as dead or left, or with an older generation or incarnation."""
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
        self._drop_requests_over_limit(lambda pending: len(pending.merges), MAX_WAITING)
        self._drop_requests_over_limit(lambda pending: pending.size, MAX_WAITING_BYTES)

    def _drop_requests_over_limit(self, usage_of: Callable[[_PendingVerification], int], limit: int) -> None:
        """Drops the oldest waiting requests of the host that uses the most, until the total usage is within `limit`."""
        by_host = Counter[str]()
        for pending in self._waiting.values():
            by_host[pending.address[0]] += usage_of(pending)
        while by_host.total() > limit:
            ((host, _),) = by_host.most_common(1)
            oldest = next(sender for sender, pending in self._waiting.items() if pending.address[0] == host)
            by_host[host] -= usage_of(self._waiting[oldest])
            self._drop_requests_of(oldest)

    def _drop_requests_of(self, sender: bytes) -> None:
        self._core.counters[_UNVERIFIED_COUNTER] += len(self._waiting.pop(sender).merges)

    def _pending_verification(self, sender: bytes, request_id: int) -> _PendingVerification | None:
        waiting = self._waiting.get(sender)
        return waiting if waiting is not None and waiting.request_id == request_id else None

    def on_ack(self, ack: Ack, now: float) -> bool:
        """Merges the TCP requests that waited for this ack to verify their sender. Returns False if none waited."""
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
        """Repeats an unanswered verification ping over TCP, because UDP may be blocked.

        If too many TCP pings are open, drops the sender's waiting requests instead.
        """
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
        """Handles the result of a verification ping over TCP. Without an ack, drops the sender's waiting requests."""
        self._streams.pop(token, None)
        reply = self._core.decode_reply(outcome)
        if isinstance(reply, Ack):
            self.on_ack(reply, now)
        if self._pending_verification(token.key, token.number) is not None:
            self._drop_requests_of(token.key)


def _advertises_one_address(message: Message) -> bool:
    """Returns whether the message gives only one address for its sender.

    Only the advertised address is verified by a ping, so the sender's own status must not bring in another one.
    """
    own = (row.status for row in message.items.rows if row.status.node_id == message.sender.node_id)
    return all(status.address == message.items.address for status in own)
