"""Detects that a service's workers are unevenly spread, so that `shoal workers` can say so. It moves no worker."""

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
_MOVE_NOTICE = "a worker that a drain has displaced will move there"


class SpreadHint:
    """Keeps the `labels` in which a supervisor reports an uneven spread of its workers. They expire at `valid_until`.

    The labels either name a crowded node and a spare node, or say that a spread or anti-affinity rule is not met.
    """

    def __init__(self, capacity: CapacityFinder) -> None:
        self._capacity = capacity
        self.labels: Mapping[str, str] = {}
        self.valid_until: float = math.inf

    def refresh_uneven_spread_labels(
        self, worker_node_ids: Sequence[str], excluded_nodes: Sequence[str], now: float, *, will_move: bool = False
    ) -> None:
        """Updates `self.labels`, which tell the user if the service's workers are unevenly spread over nodes or racks.

        While the spread stays uneven, the labels are recomputed only after `valid_until`.

        `worker_node_ids` has the node of each worker; it is empty while workers are changing. `excluded_nodes` are
        never suggested as a better place. `will_move` is True if the supervisor is going to mend the spread itself.
        """
        rules = self._capacity.topology_reader
        distribution = WorkerDistribution(worker_node_ids, rules.cached_topology)
        workers_per_node = Counter(worker_node_ids)
        # With placement rules, compare only failure domains, such as racks. Advice to cancel a worker on a crowded node
        # would not help, because the rules might put its replacement on the same node.
        if rules.has_rules:
            is_even = (
                _max_count(distribution.by_spread_domain) <= rules.max_skew
                and _max_count(distribution.by_anti_affinity_domain) < 2
            )
        else:
            is_even = _max_count(workers_per_node) < 2
        if is_even:
            self.labels = {}
            self.valid_until = math.inf
            return

        # The labels name a better node, and searching for one is costly. So keep recent labels.
        was_uneven_before = self.valid_until < math.inf
        if was_uneven_before and now < self.valid_until:
            return
        search = CapacitySearch(len(workers_per_node) + _MAX_COMPARED_NODES, tuple(sorted(excluded_nodes)))
        if rules.has_rules:
            self.labels = self._uneven_domain_labels(
                distribution, len(worker_node_ids), search, _MOVE_NOTICE if will_move else _RESTART_ADVICE
            )
        else:
            spare_nodes = self._capacity.find_full_speed_nodes(search)
            cpu_count_of = functools.cache(self._capacity.cpu_count_of)
            self.labels = _crowded_node_labels(workers_per_node, spare_nodes, cpu_count_of)
        self.valid_until = now + _SEARCH_INTERVAL_SECONDS

    def _uneven_domain_labels(
        self, distribution: WorkerDistribution, worker_count: int, search: CapacitySearch, remedy: str
    ) -> dict[str, str]:
        """Returns a label that tells the user which failure domain has too many workers; no label if none has."""
        rules = self._capacity.topology_reader
        # Check anti-affinity first. Workers that were started by an earlier command may violate it.
        workers_per_domain = distribution.by_anti_affinity_domain
        if _max_count(workers_per_domain) > 1:
            fullest = _describe_fullest_domain(workers_per_domain, rules.anti_affinity_label, worker_count)
            return {LOST_SPREAD: f"{fullest} despite --anti-affinity; {_RESTART_ADVICE}"}

        # Check the `--spread` rule. A domain is underused if it trails the fullest one by more than `max_skew` workers.
        workers_per_domain = distribution.by_spread_domain
        fullest = _describe_fullest_domain(workers_per_domain, rules.spread_label, worker_count)
        underused_below = _max_count(workers_per_domain) - rules.max_skew
        well_used = frozenset(domain for domain, count in workers_per_domain.items() if count >= underused_below)
        free_nodes_in_underused_domains = self._capacity.find_full_speed_nodes(
            search._replace(taken_domains=frozenset(distribution.by_anti_affinity_domain), crowded_domains=well_used)
        )
        if free_nodes_in_underused_domains:
            node_name = min(free_nodes_in_underused_domains.values())
            return {LOST_SPREAD: f"{fullest}, although {node_name} could take one; {remedy}"}

        # No better node is free. Report the spread anyway if it is plainly uneven.
        are_all_in_one_domain = len(workers_per_domain) == 1
        has_underused_domain = len(well_used) < len(workers_per_domain)
        if are_all_in_one_domain or has_underused_domain:
            return {LOST_SPREAD: f"{fullest}; once another {rules.spread_label} has free capacity, {remedy}"}
        return {}


def _max_count(counts: Counter[str]) -> int:
    return max(counts.values(), default=0)


def _describe_fullest_domain(workers_per_domain: Counter[str], label: str, total: int) -> str:
    domain = max(sorted(workers_per_domain), key=workers_per_domain.__getitem__)
    return f"{workers_per_domain[domain]} of {total} workers share {label}={domain}"


def _crowded_node_labels(
    workers_per_node: Counter[str], spare_nodes: Mapping[str, str], cpu_count_of: Callable[[str], int]
) -> dict[str, str]:
    """Suggests moving a worker from a crowded node to a node with at least two workers fewer.

    Returns labels that name both nodes, or no labels if there is no such pair.

    `spare_nodes` maps the id of each node that could take a worker to its name.
    """
    emptiest_nodes = sorted(spare_nodes, key=workers_per_node.__getitem__)[:_MAX_COMPARED_NODES]
    for crowded, worker_count in workers_per_node.most_common(_MAX_COMPARED_NODES):
        for spare in emptiest_nodes:
            if workers_per_node[spare] > worker_count - 2:
                continue
            # Suggest only a spare node with at least half the crowded node's CPUs, because a much smaller node should
            # have fewer workers. But if all workers share one node, any second node helps to survive a failure.
            if len(workers_per_node) == 1 or 2 * cpu_count_of(spare) >= cpu_count_of(crowded):
                return {CROWDED_NODE: crowded, SPARE_NODE: spare_nodes[spare]}
    return {}
