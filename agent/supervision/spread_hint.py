"""`SpreadHint`: tells `shoal workers` that a service's workers could be spread better. It moves no worker."""

from __future__ import annotations

import functools
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from ..protocol.worker_labels import CROWDED_NODE, LOST_SPREAD, SPARE_NODE
from .core.node_order import Occupancy
from .core.values import CapacitySearch

if TYPE_CHECKING:
    from .capacity import CapacityFinder

# Seconds between two searches for a spare node, while some node or domain has several workers.
_SEARCH_SECONDS = 15.0
# Limit of the crowded nodes, and of the spare ones, whose sizes are compared. Each size takes a call.
_COMPARED_NODES = 16
_ADVICE = "run supervise with --restart to spread them"


class SpreadHint:
    """The supervisor's `labels` that name a crowded node and a spare one, or a lost spread. They hold `until` then."""

    def __init__(self, capacity: CapacityFinder) -> None:
        self._capacity = capacity
        self.labels: Mapping[str, str] = {}
        self.until: float = math.inf

    def follow(self, node_ids: Sequence[str], avoid: Sequence[str], now: float) -> None:
        """`node_ids`: the node of each worker, or none while workers change. `avoid`: where none would be started."""
        sites = self._capacity.sites
        occupancy = Occupancy(node_ids, sites.in_use)
        load = Counter(node_ids)
        if sites.has_rules:  # a cancelled worker might return to its node, so only the rules' own domains count
            is_even = _most(occupancy.by_spread) <= sites.max_skew and _most(occupancy.by_anti_affinity) < 2
        else:
            is_even = _most(load) < 2
        if is_even:
            self.labels, self.until = {}, math.inf
        elif not now < self.until < math.inf:
            search = CapacitySearch(len(load) + _COMPARED_NODES, tuple(sorted(avoid)))
            if sites.has_rules:
                self.labels = self._domain_hint(occupancy, len(node_ids), search)
            else:
                self.labels = _hint(load, self._capacity.spare_nodes(search), functools.cache(self._capacity.cpus_of))
            self.until = now + _SEARCH_SECONDS

    def _domain_hint(self, occupancy: Occupancy, total: int, search: CapacitySearch) -> dict[str, str]:
        sites = self._capacity.sites
        if _most(occupancy.by_anti_affinity) > 1:  # adopted workers of another command
            fullest = _fullest(occupancy.by_anti_affinity, sites.anti_affinity_label, total)
            return {LOST_SPREAD: f"{fullest} despite --anti-affinity; {_ADVICE}"}
        load = occupancy.by_spread
        fullest = _fullest(load, sites.spread_label, total)
        full_enough = _most(load) - sites.max_skew
        crowded = frozenset(domain for domain in load if load[domain] >= full_enough)
        spare = self._capacity.spare_nodes(
            search._replace(taken=frozenset(occupancy.by_anti_affinity), crowded=crowded)
        )
        if spare:
            return {LOST_SPREAD: f"{fullest}, although {min(spare.values())} could take one; {_ADVICE}"}
        if len(load) == 1 or len(crowded) < len(load):
            return {LOST_SPREAD: f"{fullest}; once another {sites.spread_label} has free capacity, {_ADVICE}"}
        return {}


def _most(load: Counter[str]) -> int:
    return max(load.values(), default=0)


def _fullest(load: Counter[str], label: str, total: int) -> str:
    domain = max(sorted(load), key=load.__getitem__)
    return f"{load[domain]} of {total} workers share {label}={domain}"


def _hint(load: Counter[str], spare: Mapping[str, str], cpus_of: Callable[[str], int]) -> dict[str, str]:
    """`spare`: the names of the nodes that could take a worker, by id."""
    emptiest = sorted(spare, key=load.__getitem__)[:_COMPARED_NODES]
    for crowded, workers in load.most_common(_COMPARED_NODES):
        for other in emptiest:
            # A much smaller node may well have fewer workers. But any second node lets the service survive a failure.
            if load[other] <= workers - 2 and (len(load) == 1 or 2 * cpus_of(other) >= cpus_of(crowded)):
                return {CROWDED_NODE: crowded, SPARE_NODE: spare[other]}
    return {}
