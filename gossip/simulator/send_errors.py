"""Send errors: packets that the sender's own kernel refuses. Unlike a loss in the network, the sender notices them."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import product
from random import Random


class SendErrorInjector:
    """Makes simulated machines fail to send, through missing routes or full send buffers. At first, all sends work."""

    def __init__(self) -> None:
        self._missing_routes: set[tuple[int, int]] = set()
        """(source, target) machine indexes for which the source has no route to the target."""
        self._refused_share: dict[int, float] = {}
        """For each machine with a full send buffer, the share of its datagrams that do not fit."""

    def withdraw_routes(self, sources: Iterable[int], targets: Iterable[int]) -> None:
        """Makes UDP and TCP from `sources` to `targets` fail at once (ENETUNREACH), in that direction only."""
        self._missing_routes.update(product(sources, targets))

    def fill_buffers(self, indexes: Iterable[int], share: float = 1.0) -> None:
        """Makes a share of these machines' datagrams fail with a full send buffer (ENOBUFS). TCP still works."""
        self._refused_share.update(dict.fromkeys(indexes, share))

    def clear(self) -> None:
        """Restores all routes, and empties all buffers."""
        self._missing_routes.clear()
        self._refused_share.clear()

    def has_route(self, source: int, target: int) -> bool:
        return (source, target) not in self._missing_routes

    def is_buffer_full(self, source: int, rng: Random) -> bool:
        """Decides at random whether the next datagram of a machine finds its send buffer full."""
        return source in self._refused_share and rng.random() < self._refused_share[source]
