"""`SpreadHint`: tells `shoal workers` that a service's workers could be spread better. It moves no worker."""

from __future__ import annotations

import functools
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from ..client.worker_labels import CROWDED_NODE, SPARE_NODE
from .core.values import CapacitySearch

if TYPE_CHECKING:
    from .capacity import CapacityFinder

# Seconds between two searches for a spare node, while some node has several workers.
_SEARCH_SECONDS = 15.0
# Limit of the crowded nodes, and of the spare ones, whose sizes are compared. Each size takes a call.
_COMPARED_NODES = 16


class SpreadHint:
    """The supervisor's `labels` that name a crowded node and a spare one. They are valid `until` that time."""

    def __init__(self, capacity: CapacityFinder) -> None:
        self._capacity = capacity
        self.labels: Mapping[str, str] = {}
        self.until: float = math.inf

    def follow(self, node_ids: Sequence[str], avoid: Sequence[str], now: float) -> None:
        """`node_ids`: the node of each worker, or none while workers change. `avoid`: where none would be started."""
        load = Counter(node_ids)
        if max(load.values(), default=0) < 2:
            self.labels, self.until = {}, math.inf
        elif not now < self.until < math.inf:
            spare = self._capacity.spare_nodes(CapacitySearch(len(load) + _COMPARED_NODES, tuple(sorted(avoid))))
            self.labels, self.until = _hint(load, spare, functools.cache(self._capacity.cpus_of)), now + _SEARCH_SECONDS


def _hint(load: Counter[str], spare: Mapping[str, str], cpus_of: Callable[[str], int]) -> dict[str, str]:
    """`spare`: the names of the nodes that could take a worker, by id."""
    emptiest = sorted(spare, key=load.__getitem__)[:_COMPARED_NODES]
    for crowded, workers in load.most_common(_COMPARED_NODES):
        for other in emptiest:
            # A much smaller node may well have fewer workers. But any second node lets the service survive a failure.
            if load[other] <= workers - 2 and (len(load) == 1 or 2 * cpus_of(other) >= cpus_of(crowded)):
                return {CROWDED_NODE: crowded, SPARE_NODE: spare[other]}
    return {}
