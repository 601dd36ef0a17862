"""Handles packets from senders that are not in the member table.

`engine/dispatch` asks it about each sender. The parts that send pings record their request ids here.

Source addresses can be forged. So an unknown sender is believed only after it answered a ping, sent to its address,
with the random request number of that ping. Until then it gets an ack or a ping, and never more bytes than it sent.
Otherwise one forged packet would make the whole cluster probe a victim (memberlist#371). For streams, see
`stream_senders`.
"""

from __future__ import annotations

from ..state.core import Core
from ..state.rate_limits import RateLimit, put_bounded
from ..values.member import Address, LivenessClaim, Rank
from ..wire import codec as wire
from ..wire.messages import ANYONE, Ack, Flag, Message, NotMe, PingRequest

# Limit of remembered pings whose answers are accepted. A node sends far fewer during one round trip.
_MAX_ASKED = 512
# Rate limit for pinging unverified addresses. Without it, forged packets would make this node flood a victim.
_PROOFS_A_SECOND = 50


class UnknownSenders:
    """Pings unknown senders to verify their addresses, and matches the answers to those pings."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._asked: dict[int, tuple[Address, bytes | None]] = {}
        """By request id: the pinged address, and the node id that answered first."""
        self._proofs_asked = RateLimit(_PROOFS_A_SECOND)

    def expect(self, request: int, address: Address) -> None:
        """Records the request id of a ping to `address`, so that an answer with that id proves the address."""
        put_bounded(self._asked, request, (address, None), _MAX_ASKED)

    def is_trusted(self, message: Message) -> bool:
        """Returns True if the sender is a member, or answered a ping of this node."""
        return self._core.table.get(message.sender.node_id) is not None or self.proven_address(message) is not None

    def sender_address(self, message: Message, source: Address) -> Address | None:
        """Returns where the sender of a datagram can be reached: the address that it claims, else the source address.

        An unknown sender may answer from an address other than the pinged one, for example on a machine with several
        addresses. This proves only the pinged address, so that one is returned.
        """
        if isinstance(message, PingRequest) or (isinstance(message, Ack) and message.flags & Flag.RELAYED):
            # The address in a ping request is its target's; a relayed ack comes from the relay.
            return None
        claimed, asked = message.items.address or source, self.proven_address(message)
        if self._core.table.get(message.sender.node_id) is None and asked not in {None, source, claimed}:
            return asked
        return claimed

    def proven_address(self, message: Message) -> Address | None:
        """Returns the address of the ping that this message answers, or None. One ping proves only one id."""
        if not isinstance(message, (Ack, NotMe)) or (asked := self._asked.get(message.request)) is None:
            return None
        address, first = self._asked[message.request] = asked[0], asked[1] or message.sender.node_id
        return address if first == message.sender.node_id else None

    def ping(self, address: Address, now: float) -> int:
        """Pings an address without naming a target id. Returns the request number."""
        number = self._core.request_id()
        self.expect(number, address)
        self._core.send(self.proof_ping(number, now), address)
        return number

    def ping_within_limit(self, address: Address, now: float) -> None:
        """Pings an address taken from an unverified message, unless the rate limit is reached."""
        if self._proofs_asked.take(now):
            self.ping(address, now)

    def proof_ping(self, number: int, now: float) -> bytes:
        """Returns a ping, as short as possible, to an address whose node id is unknown."""
        return self._core.ping(LivenessClaim(ANYONE, 0, 0, Rank.ALIVE), number, now, with_vitals=False)

    def ask_for_proof(self, address: Address, free_bytes: int, now: float) -> None:
        """Pings an unknown sender to prove its address, if the ping needs at most `free_bytes` bytes."""
        self._core.count("packets of unknown senders")
        if free_bytes >= wire.PING_BYTES + len(self._core.address_item()):
            self.ping_within_limit(address, now)
