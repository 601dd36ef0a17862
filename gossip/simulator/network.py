"""The network of a simulated cluster: loss, delay, duplicates and reordering of datagrams, and cut connections.

`event_loop` asks it what happens to each packet.
"""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

import attrs

from ..values.member import Address


@attrs.frozen(kw_only=True)
class Network:
    """The loss, delay and reordering of a simulated network. Times are in seconds; the rest are probabilities.

    TCP messages are never lost, because TCP retransmits.
    """

    loss: float = 0.0
    min_delay: float = 0.0005
    max_delay: float = 0.002
    duplicated: float = 0.0
    """Share of the datagrams that is delivered twice, at different times."""
    reordered: float = 0.0
    """Share of the datagrams that is delayed by up to `max_reorder_delay` more, so that later ones overtake them."""
    max_reorder_delay: float = 1.0

    def draw_delay(self, rng: Random) -> float:
        return self.min_delay + (self.max_delay - self.min_delay) * rng.random()

    def draw_arrival_delays(self, rng: Random) -> tuple[float, ...]:
        """Returns the delays after which one datagram arrives: none if it is lost, two if it is doubled."""
        if self.loss and rng.random() < self.loss:
            return ()
        if not self.duplicated and not self.reordered:
            return (self.draw_delay(rng),)
        copies = 2 if rng.random() < self.duplicated else 1
        return tuple(self._draw_reordered_delay(rng) for _ in range(copies))

    def _draw_reordered_delay(self, rng: Random) -> float:
        extra = self.max_reorder_delay * rng.random() if rng.random() < self.reordered else 0.0
        return self.draw_delay(rng) + extra


# Seconds for which a packet filter lets in replies to what its machine sent (Linux: `nf_conntrack_udp_timeout`).
_CONNTRACK_TIMEOUT_SECONDS = 30.0


class Partitions:
    """Blocked connections between machines, which are named by their index. At first, all are open."""

    def __init__(self) -> None:
        self._group_of: dict[int, int] | None = None
        self._blocked_directions: set[tuple[int, int, bool]] = set()
        """(source, target, is TCP) for each direction in which traffic is dropped."""
        self._blocked_inbound: set[tuple[int, bool]] = set()
        """(target, is TCP) for each machine whose inbound traffic is dropped."""
        self._rejecting: set[tuple[int, int]] = set()
        self._last_sent_at: dict[tuple[int, int], float] | None = None
        """The time of the last datagram, by (source, target); None unless the packet filters track connections."""
        self.has_rules: bool = False

    def partition(self, *groups: Iterable[int]) -> None:
        """Splits the network: only machines of the same group reach each other. Machines in no group are cut off."""
        self._group_of = {index: number for number, group in enumerate(groups) for index in group}
        self.has_rules = True

    def block(self, sources: Iterable[int], targets: Iterable[int], *, streams: bool = True) -> None:
        """Drops datagrams from `sources` to `targets`, in that direction only. `streams`: block TCP too."""
        kinds = (False, True) if streams else (False,)
        targets = list(targets)
        self._blocked_directions.update((one, other, kind) for one in sources for other in targets for kind in kinds)
        self.has_rules = True

    def block_streams(self, indexes: Iterable[int]) -> None:
        """Blocks TCP between these machines. UDP still passes."""
        indexes = list(indexes)
        self._blocked_directions.update((one, other, True) for one in indexes for other in indexes)
        self.has_rules = True

    def block_inbound(self, indexes: Iterable[int], *, streams: bool = True) -> None:
        """Drops the datagrams that others send to these machines. With `streams`, blocks inbound TCP too."""
        for index in indexes:
            self._blocked_inbound.add((index, False))
            if streams:
                self._blocked_inbound.add((index, True))
        self.has_rules = True

    def reject(self, sources: Iterable[int], targets: Iterable[int], *, tracking: bool = True) -> None:
        """Makes the firewalls of `targets` actively reject traffic from `sources`.

        The answer is a TCP reset, or "port unreachable" for a datagram. With `tracking`, as most firewalls are set up,
        datagrams pass if the target sent to their sender within the last 30 s.
        """
        targets = list(targets)
        self._rejecting.update((one, other) for one in sources for other in targets)
        self._last_sent_at = {} if tracking else None
        self.has_rules = True

    def is_rejected(self, source: int, target: int, now: float, *, stream: bool) -> bool:
        """Returns True if the target's packet filter refuses this datagram or TCP connection (`stream`)."""
        if (source, target) not in self._rejecting:
            return False
        if stream or self._last_sent_at is None:
            return True
        target_sent_at = self._last_sent_at.get((target, source), -1e9)
        return now - target_sent_at > _CONNTRACK_TIMEOUT_SECONDS

    def track_datagram(self, source: int, target: int, now: float) -> None:
        """Records when a datagram was sent, so that the sender's simulated firewall lets replies in."""
        if self._last_sent_at is not None:
            self._last_sent_at[source, target] = now

    def heal(self) -> None:
        """Opens all connections again."""
        self.__init__()

    def is_blocked(self, source: int, target: int, *, stream: bool) -> bool:
        if not self.has_rules or source == target:
            return False
        groups = self._group_of
        if groups is not None and (source not in groups or groups[source] != groups.get(target)):
            return True
        return (target, stream) in self._blocked_inbound or (source, target, stream) in self._blocked_directions


def simulated_address(index: int, move: int = 0) -> Address:
    """Returns the address of a machine after `move` changes of its address."""
    return f"10.{move}.{index >> 8}.{index & 255}", 7931
