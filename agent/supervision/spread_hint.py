"""Computes the hint of `shoal workers` that a service's workers could be spread better. No worker is moved."""

from __future__ import annotations

import functools
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from ..protocol.worker_labels import CROWDED_NODE, LOST_SPREAD, SPARE_NODE
from .core.node_order import WorkerDistribution
from .core.values import CapacitySearch

if TYPE_CHECKING:
    from .capacity import CapacityFinder

# Time between two searches for a node that could take a worker, while the workers are unevenly spread.
_SEARCH_INTERVAL_SECONDS = 15.0
# Maximum number of crowded nodes, and of spare nodes, whose CPU counts are compared. Each count costs one call.
_MAX_COMPARED_NODES = 16
_RESTART_ADVICE = "run supervise with --restart to spread them"


class SpreadHint:
    """Keeps the `labels` in which a supervisor reports an uneven spread of its workers. They expire at `valid_until`.

    The labels either name a crowded node and a spare node, or say that a spread or anti-affinity rule is not met.
    """

    def __init__(self, capacity: CapacityFinder) -> None:
        self._capacity = capacity
        self.labels: Mapping[str, str] = {}
        self.valid_until: float = math.inf

    def update_labels(self, worker_node_ids: Sequence[str], excluded_nodes: Sequence[str], now: float) -> None:
        """`worker_node_ids` is empty while workers change. `excluded_nodes`: where no worker would be started."""
        sites = self._capacity.topology_reader
        occupancy = WorkerDistribution(worker_node_ids, sites.cached_topology)
        load = Counter(worker_node_ids)
        if sites.has_rules:  # a cancelled worker might return to its node, so only the rules' own domains count
            is_even = (
                _max_count(occupancy.by_spread_domain) <= sites.max_skew
                and _max_count(occupancy.by_anti_affinity_domain) < 2
            )
        else:
            is_even = _max_count(load) < 2
        if is_even:
            self.labels, self.valid_until = {}, math.inf
        elif not now < self.valid_until < math.inf:
            search = CapacitySearch(len(load) + _MAX_COMPARED_NODES, tuple(sorted(excluded_nodes)))
            if sites.has_rules:
                self.labels = self._uneven_domain_labels(occupancy, len(worker_node_ids), search)
            else:
                self.labels = _crowded_node_labels(
                    load, self._capacity.find_full_speed_nodes(search), functools.cache(self._capacity.cpu_count_of)
                )
            self.valid_until = now + _SEARCH_INTERVAL_SECONDS

    def _uneven_domain_labels(
        self, distribution: WorkerDistribution, worker_count: int, search: CapacitySearch
    ) -> dict[str, str]:
        sites = self._capacity.topology_reader
        if _max_count(distribution.by_anti_affinity_domain) > 1:  # adopted workers of another command
            fullest = _describe_fullest_domain(
                distribution.by_anti_affinity_domain, sites.anti_affinity_label, worker_count
            )
            return {LOST_SPREAD: f"{fullest} despite --anti-affinity; {_RESTART_ADVICE}"}
        load = distribution.by_spread_domain
        fullest = _describe_fullest_domain(load, sites.spread_label, worker_count)
        full_enough = _max_count(load) - sites.max_skew
        crowded = frozenset(domain for domain in load if load[domain] >= full_enough)
        spare = self._capacity.find_full_speed_nodes(
            search._replace(taken_domains=frozenset(distribution.by_anti_affinity_domain), crowded_domains=crowded)
        )
        if spare:
            return {LOST_SPREAD: f"{fullest}, although {min(spare.values())} could take one; {_RESTART_ADVICE}"}
        if len(load) == 1 or len(crowded) < len(load):
            return {LOST_SPREAD: f"{fullest}; once another {sites.spread_label} has free capacity, {_RESTART_ADVICE}"}
        return {}


def _max_count(counts: Counter[str]) -> int:
    return max(counts.values(), default=0)


def _describe_fullest_domain(workers_per_domain: Counter[str], label: str, total: int) -> str:
    domain = max(sorted(workers_per_domain), key=workers_per_domain.__getitem__)
    return f"{workers_per_domain[domain]} of {total} workers share {label}={domain}"


def _crowded_node_labels(
    workers_per_node: Counter[str], spare_nodes: Mapping[str, str], cpu_count_of: Callable[[str], int]
) -> dict[str, str]:
    """`spare_nodes`: the names of the nodes that could take a worker, by id."""
    emptiest = sorted(spare_nodes, key=workers_per_node.__getitem__)[:_MAX_COMPARED_NODES]
    for crowded, workers in workers_per_node.most_common(_MAX_COMPARED_NODES):
        for other in emptiest:
            # A much smaller node may well have fewer workers. But any second node lets the service survive a failure.
            if workers_per_node[other] <= workers - 2 and (
                len(workers_per_node) == 1 or 2 * cpu_count_of(other) >= cpu_count_of(crowded)
            ):
                return {CROWDED_NODE: crowded, SPARE_NODE: spare_nodes[other]}
    return {}
