"""Turns received frames into messages for `dispatch`. Counts and logs the frames that it refuses.

The order is: unwrap the frame, apply the rate limit of its source, parse. With the limit first, junk from a forged
source address could silence a member. With the limit last, a flood would cost the time for parsing.
"""

from __future__ import annotations

from collections import defaultdict, deque

import attrs

from ..state.core import NodeCore
from ..state.member_entry import NEVER
from ..state.rate_limits import LOG_INTERVAL_SECONDS, PerSourceRateLimit, RateLimit, put_bounded
from ..values import address as addresses
from ..values.address import address_text
from ..values.errors import FrameRefused, FrameReplayed, KeyUnknown, TypeUnknown, WireError
from ..values.member import Address
from ..wire import codec as wire
from ..wire.messages import Message
from .parts import NodeParts

# Maximum pings per second to members that encrypt with a key that this node lacks. A member that still has this node's
# key then encrypts with that one. The limit is low because each ping needs a scan of the whole member table.
_MAX_KEY_PINGS_PER_SECOND = 4
# Maximum number of seconds for which this node remembers that an invalid packet arrived in them. This suffices for
# `shoal doctor`, which looks back only 150 s.
_MAX_REFUSAL_TIMESTAMPS = 256
# Maximum number of hosts, besides the latest one, that a log line about invalid packets lists, to keep it readable.
_MAX_LOGGED_HOSTS = 8


@attrs.define
class _RefusedPackets:
    """Counts the invalid packets that were dropped for one reason, since the last log line about that reason."""

    logged_at: float = NEVER
    packets: int = 0
    sources: dict[str, Address] = attrs.Factory(dict[str, Address])
    """The latest address of each host that sent such a packet. Only the most recent hosts are kept."""


class PacketReader:
    """Verifies, decrypts and parses incoming datagrams and TCP requests. It never changes the member table."""

    def __init__(self, core: NodeCore, parts: NodeParts) -> None:
        self._core = core
        self._parts = parts
        self._source_limit = PerSourceRateLimit()
        self._key_ping_limit = RateLimit(_MAX_KEY_PINGS_PER_SECOND)
        self._refused: defaultdict[str, _RefusedPackets] = defaultdict(_RefusedPackets)
        """Refused packets by reason.

        Each reason is logged separately, so that a frequent one cannot hide a rare one.
        """
        self._refused_seconds: deque[int] = deque(maxlen=_MAX_REFUSAL_TIMESTAMPS)

    @property
    def refused_count(self) -> int:
        """Number of invalid packets that were dropped and have not yet been reported in a `packet.refused` log line."""
        return sum(refusals.packets for refusals in self._refused.values())

    def count_seconds_with_refused_packets(self, since: float) -> int:
        """Counts the distinct seconds, from the time `since` on, in which an invalid packet arrived."""
        return sum(second >= since for second in self._refused_seconds)

    def read_message(self, data: bytes, source: Address, now: float, *, datagram: bool) -> Message | None:
        """Unwraps and decodes a frame. Returns None, and counts the reason, if the frame is invalid or rate-limited."""
        core = self._core
        try:
            payload = core.frames.unwrap(data, source)
            if datagram and not self._source_limit.try_acquire(source, now):
                core.count("packets over the limit of their source")
                return None
            if datagram:
                # Raise WireError unless the source is a valid member address, because it may be gossiped as one.
                addresses.unpack_address(addresses.pack_with_family(source)[1])
            return wire.decode_message(payload)
        except FrameReplayed as refusal:
            core.count(f"refused: {refusal.path}")
        except FrameRefused as refusal:
            core.count(f"refused: {refusal.path}")
            self._record_refused_packet(refusal, source, now)
            if datagram and isinstance(refusal, KeyUnknown):
                self._ping_with_own_key(len(data), source, now)
        except WireError as error:
            core.count(f"malformed: {error.path}")
            if not isinstance(error, TypeUnknown):
                # Log a malformed message: it passed the checksum or decryption, so it came from within the cluster.
                self._record_refused_packet(error, source, now)
        return None

    def _record_refused_packet(self, refusal: WireError, source: Address, now: float) -> None:
        """Counts a dropped invalid packet. Logs each reason at most once in `LOG_INTERVAL_SECONDS`."""
        if not self._refused_seconds or self._refused_seconds[-1] != int(now):
            self._refused_seconds.append(int(now))
        refused = self._refused[refusal.path]
        refused.packets += 1
        put_bounded(refused.sources, source[0], source, _MAX_LOGGED_HOSTS + 1)
        if now - refused.logged_at < LOG_INTERVAL_SECONDS:
            return
        self._refused[refusal.path] = _RefusedPackets(logged_at=now)
        *others, last = map(address_text, refused.sources.values())
        extra_fields = {"others": ", ".join(others)} if others else {}
        self._core.log_warning(
            "packet.refused", source=last, reason=str(refusal), packets=refused.packets, **extra_fields
        )

    def _ping_with_own_key(self, size: int, source: Address, now: float) -> None:
        """Pings a member whose packet used a key that this node lacks, so that it switches to this node's key.

        This node may have missed a key rotation, for example while it was paused. `size` is the size of the member's
        packet; the ping must not be larger.
        """
        overhead = self._core.frames.overhead
        if (
            wire.PING_BYTES + overhead <= size
            and self._key_ping_limit.try_acquire(now)
            and self._parts.joiner.has_living_member_at(source)
        ):
            self._parts.unknown_senders.ping_address(source, now)
