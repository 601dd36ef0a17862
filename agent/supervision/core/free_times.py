"""Times how long nodes have had room for a worker, so that a move does not take the gap between two jobs."""

from __future__ import annotations

import math
from collections.abc import Iterable

# Seconds for which a node must have had room before a healthy worker moves to it.
MIN_FREE_SECONDS = 30
# Seconds between two searches for such a node. In a cluster that has none, these searches continue for ever.
_SEARCH_INTERVAL_SECONDS = 5.0


class FreeTimes:
    """Paces the searches for a move, and remembers since when each search has found a node free."""

    def __init__(self) -> None:
        self.next_search_at: float = -math.inf
        self.free_since: dict[str, float] = {}

    def record_search(self, free_nodes: Iterable[str], now: float) -> None:
        """Records that these nodes are free, forgets all other nodes, and schedules the next search."""
        has_skipped_search = now >= self.next_search_at + _SEARCH_INTERVAL_SECONDS
        if has_skipped_search:
            # Restart all timers, because the nodes may have been busy while no search was watching them.
            self.free_since = {}
        self.free_since = {node: self.free_since.get(node, now) for node in free_nodes}
        self.next_search_at = now + _SEARCH_INTERVAL_SECONDS
