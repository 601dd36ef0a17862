"""Handles packets from senders that are not in the member table.

`engine/dispatch` asks it about each sender. The parts that send pings record their request ids here.

Source addresses can be forged. So an unknown sender is believed only after it answered a ping, sent to its address,
with the random request number of that ping. Until then it gets an ack or a ping, and never more bytes than it sent.
Otherwise one forged packet would make the whole cluster probe a victim (memberlist#371). For streams, see
`stream_senders`.
"""

from __future__ import annotations

from ..state.core import NodeCore
from ..state.rate_limits import RateLimit, put_bounded
from ..values.member import Address, MemberStatus, Rank
from ..wire import codec as wire
from ..wire.messages import ANY_NODE_ID, Ack, Message, MessageFlag, NotMeReply, PingRequest

# Maximum number of sent pings whose request ids are remembered. A node sends far fewer during one round trip.
_MAX_SENT_PINGS = 512
# Rate limit for pinging unverified addresses. Without it, forged packets would make this node flood a victim.
_VERIFICATIONS_A_SECOND = 50


class UnknownSenderVerifier:
    """Pings unknown senders to verify their addresses, and matches the answers to those pings."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._sent_pings: dict[int, tuple[Address, bytes | None]] = {}
        """By request id: the pinged address, and the node id that answered first."""
        self._verification_limit = RateLimit(_VERIFICATIONS_A_SECOND)

    def expect_ack(self, request_id: int, address: Address) -> None:
        """Records the request id of a ping to `address`, so that an ack with that id verifies the address."""
        put_bounded(self._sent_pings, request_id, (address, None), _MAX_SENT_PINGS)

    def is_trusted_sender(self, message: Message) -> bool:
        """Returns True if the sender is a member, or answered a ping of this node."""
        return self._core.table.get(message.sender.node_id) is not None or self.verified_address(message) is not None

    def sender_address(self, message: Message, source: Address) -> Address | None:
        """Returns where the sender of a datagram can be reached: its advertised address, or else the source address.

        An unknown sender may ack from another address than the pinged one, for example on a machine with several
        addresses. The ack verifies only the pinged address, so the pinged address is returned.
        """
        if isinstance(message, PingRequest) or (isinstance(message, Ack) and message.flags & MessageFlag.RELAYED):
            # The address in a ping request is its target's; a relayed ack comes from the relay.
            return None
        advertised, pinged = message.items.address or source, self.verified_address(message)
        if self._core.table.get(message.sender.node_id) is None and pinged not in {None, source, advertised}:
            return pinged
        return advertised

    def verified_address(self, message: Message) -> Address | None:
        """Returns the pinged address if `message` answers a ping of this node, or else None.

        One ping verifies only one node id, so answers under any id but the first responder's return None.
        """
        if not isinstance(message, (Ack, NotMeReply)):
            return None
        ping = self._sent_pings.get(message.request_id)
        if ping is None:
            return None
        address, first_responder = ping
        first_responder = first_responder or message.sender.node_id
        self._sent_pings[message.request_id] = address, first_responder
        return address if first_responder == message.sender.node_id else None

    def ping_address(self, address: Address, now: float) -> int:
        """Pings whichever node runs at `address`. Returns the request id."""
        number = self._core.new_request_id()
        self.expect_ack(number, address)
        self._core.send_datagram(self.build_verification_ping(number, now), address)
        return number

    def ping_unless_rate_limited(self, address: Address, now: float) -> None:
        """Pings an address taken from an unverified message, unless the rate limit is reached."""
        if self._verification_limit.try_acquire(now):
            self.ping_address(address, now)

    def build_verification_ping(self, number: int, now: float) -> bytes:
        """Returns a ping, as short as possible, to an address whose node id is unknown."""
        return self._core.pack_ping(MemberStatus(ANY_NODE_ID, 0, 0, Rank.ALIVE), number, now, with_vitals=False)

    def ping_to_verify(self, address: Address, free_bytes: int, now: float) -> None:
        """Pings an unknown sender to verify its address, if the ping needs at most `free_bytes` bytes."""
        self._core.count("packets of unknown senders")
        if free_bytes >= wire.PING_BYTES + len(self._core.own_address_item()):
            self.ping_unless_rate_limited(address, now)
