"""Send errors: packets that the sender's own kernel refuses. Unlike a loss in the network, the sender notices them."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import product
from random import Random


class SendErrors:
    """Missing routes and full send buffers of machines, which are named by their index. At first, there are none."""

    def __init__(self) -> None:
        self._missing_routes: set[tuple[int, int]] = set()
        """Pairs of source and target."""
        self._refused_share: dict[int, float] = {}
        """For each machine with a full send buffer, the share of its datagrams that do not fit."""

    def withdraw_routes(self, sources: Iterable[int], targets: Iterable[int]) -> None:
        """Makes datagrams and streams from `sources` to `targets` fail at once (ENETUNREACH), in that direction."""
        self._missing_routes.update(product(sources, targets))

    def fill_buffers(self, indexes: Iterable[int], share: float = 1.0) -> None:
        """Makes a share of these machines' datagrams fail (ENOBUFS). Streams have their own buffers, and still work."""
        self._refused_share.update(dict.fromkeys(indexes, share))

    def clear(self) -> None:
        """Restores all routes, and empties all buffers."""
        self._missing_routes.clear()
        self._refused_share.clear()

    def has_route(self, source: int, target: int) -> bool:
        return (source, target) not in self._missing_routes

    def is_buffer_full(self, source: int, rng: Random) -> bool:
        """Draws whether the next datagram of a machine finds its send buffer full."""
        return source in self._refused_share and rng.random() < self._refused_share[source]
