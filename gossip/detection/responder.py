"""Answers pings, and pings members for others as a relay.

Answers go to the source address of the packet. Until that address has answered an unpredictable request id, it gets no
more bytes than it sent. So a forged source address gains nothing (amplification).
"""

from __future__ import annotations

from ..dissemination.broadcast import Broadcast
from ..dissemination.vitals_relay import VitalsRelay
from ..membership.refutation import Refutation
from ..state.core import Core
from ..values.effects import Purpose
from ..values.member import ACCUSER_BYTES, Address, LivenessClaim, Rank
from ..values.precedence import standing
from ..values.vitals import PACKED_BYTES as VITALS_BYTES
from ..wire import codec as wire
from ..wire import items
from ..wire.messages import ANYONE, Ack, Flag, Ping, PingRequest, SenderClaim
from .probe import direct_timeout

# Limit of relayed pings in progress. Above it, the asking node gets a nack.
_MOST_RELAYED = 256
_RELAYED_SECONDS = 10.0
_DOUBTED = frozenset({Rank.SUSPECT, Rank.DEAD})


class _Relayed:
    """A ping that was sent for another node."""

    __slots__ = ("answered", "at", "origin", "request", "target")

    def __init__(self, origin: Address, request: int, target: bytes, now: float) -> None:
        self.origin = origin
        self.request = request
        self.target = target
        self.at = now
        self.answered = False


class Responder:
    """Answers pings and relays them."""

    def __init__(self, core: Core, broadcast: Broadcast, relay: VitalsRelay, refutation: Refutation) -> None:
        self._core = core
        self._broadcast = broadcast
        self._relay = relay
        self._refutation = refutation
        self._relayed: dict[int, _Relayed] = {}

    def judge_view(self, ping: Ping, now: float) -> None:
        """Refutes a ping's claim about this node, if needed. Call it first, so that the ack carries the refutation."""
        if ping.target == self._core.identity.node_id:
            view = LivenessClaim(ping.target, ping.target_generation, ping.view_incarnation, ping.view_rank)
            self._refutation.about_me(view, now)

    def accuses(self, ping: Ping) -> bool:
        """Returns True if a ping shows this node as suspect, dead or left, or in a version that it has not reached."""
        mine = self._core.me.claim
        view = LivenessClaim(ping.target, ping.target_generation, ping.view_incarnation, ping.view_rank)
        return ping.target == mine.node_id and standing(view) > standing(mine)

    def judge_ack(self, ack: Ack, now: float) -> None:
        """Refutes a suspicion of this node that an ack reports in its `view` item, the short form of a row.

        Views of other generations are ignored: only a whole row shows another process with this node's id.
        """
        core, seen = self._core, ack.items.view
        if seen is not None and seen.generation == core.identity.generation and seen.rank in _DOUBTED:
            refused = (ack.sender.node_id[:ACCUSER_BYTES],) if seen.refused else ()
            claim = LivenessClaim(
                core.identity.node_id, seen.generation, seen.incarnation, seen.rank, None, refused, refused
            )
            self._refutation.about_me(claim, now)

    def meant_for_another(self, ping: Ping) -> bool:
        return ping.target not in {self._core.identity.node_id, ANYONE}

    def to_ping(
        self, ping: Ping, outdated: tuple[bytes, ...], free_bytes: int, now: float, *, seen: Address | None = None
    ) -> bytes:
        """Returns the ack, with at most `free_bytes` bytes of payload.

        `outdated`: members that the sender knows in an older version. `seen`: the source address of the ping, if it
        differs from the address that the sender advertises.
        """
        core = self._core
        with_vitals = free_bytes >= wire.ACK_BYTES + VITALS_BYTES
        ack = core.opening(wire.ACK, ping.request, now, with_vitals=with_vitals)
        if with_vitals:
            ack += core.me.vitals or b""
        if ping.sender.node_id == core.identity.node_id:
            return ack + items.pack_boot_id(core.identity.boot_id)
        observed = b"" if seen is None else items.pack_observed(seen)
        corrections = [core.origin(), observed, self._relay.correction(ping.sender, ping.vitals)]
        ack += b"".join(wire.fitting(corrections, free_bytes - len(ack)))
        ack += b"".join(self._first(ping.sender, outdated, free_bytes - len(ack)))
        ack += b"".join(self._broadcast.fill(free_bytes - len(ack)))
        return ack + b"".join(self._relay.fill(free_bytes - len(ack), now))

    def _first(self, sender: SenderClaim, outdated: tuple[bytes, ...], free_bytes: int) -> list[bytes]:
        """Returns the most urgent rows for an ack: this node's row if it is leaving, then the rows of `outdated`.

        If this node suspects the sender and has no room for the sender's row, a short item reports the suspicion. The
        sender can then refute. The room is small until the sender's address is proven.
        """
        core = self._core
        subjects = dict.fromkeys(((core.identity.node_id,) if core.leaving else ()) + outdated)
        rows = [core.table.packed(e) for e in map(core.table.get, subjects) if e is not None]
        held = core.table.get(sender.node_id)
        doubted = held is not None and held.claim.rank in _DOUBTED and held.claim[:3] == sender
        if held is not None and doubted and len(core.table.packed(held)) > free_bytes:
            rows.insert(0, items.pack_view(held.claim))
        return wire.fitting(rows, free_bytes)

    def ping_for(self, request: PingRequest, source: Address, now: float) -> None:
        """Pings the target for another node, and sends a nack in time if it does not answer. Only members are pinged.

        The ping carries no news. The request may be forged, so it must not cause more bytes than it had.
        """
        self._drop_old(now)
        core = self._core
        entry = core.table.get(request.target)
        if entry is None or not entry.live or entry.claim.address is None or len(self._relayed) >= _MOST_RELAYED:
            core.send(core.message(wire.NACK, request=request.request), source)
            return
        mine = core.request_id()
        self._relayed[mine] = _Relayed(source, request.request, request.target, now)
        core.send(core.ping(entry.claim, mine, now, with_vitals=False), entry.claim.address)
        # Wait as long as this node's own rounds would. If TCP is refused as well, the asking node need not wait longer.
        core.wake(Purpose.RELAY, min(request.wait_ms / 1000, direct_timeout(core, entry)), number=mine)

    def pass_on(self, ack: Ack) -> bool:
        """Forwards the ack of a relayed ping to the asking node, even if late. Returns False for any other ack."""
        relayed = self._relayed.get(ack.request)
        if relayed is None or ack.sender.node_id != relayed.target:
            return False
        relayed.answered = True
        opening = wire.opening(wire.ACK, relayed.request, ack.sender, Flag.RELAYED, ack.summary)
        self._core.send(opening, relayed.origin)
        return True

    def relay_over(self, request: int) -> None:
        """Handles the deadline of a relayed ping: sends a nack to the asking node, unless the target has answered."""
        relayed = self._relayed.get(request)
        if relayed is not None and not relayed.answered:
            core = self._core
            core.send(core.message(wire.NACK, request=relayed.request), relayed.origin)

    def _drop_old(self, now: float) -> None:
        for request, relayed in list(self._relayed.items()):
            if now - relayed.at < _RELAYED_SECONDS:
                return
            del self._relayed[request]
