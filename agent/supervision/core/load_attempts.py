"""Chooses the nodes on which an on-demand model is loaded next, taking its earlier failed loads into account.

A failed load says little about the next one. The node may lack the model's file or its engine, or the memory estimate
may be too low for a shared GPU. So the proxy keeps holding the request, and the model is tried on another node.

An *attempt* is one load. It seldom names a node: it excludes some nodes, and the wait queue chooses among the others. A
*round* is the series of attempts between two backoffs; `on_demand` decides when a round ends. *Neighbours* are the
on-demand workers of other services. All nodes are given by id.

Choosing an attempt
-------------------

`_attempts_by_preference` lists the possible attempts, the preferred one first. `best_attempt` is the first of those on
which the model would run fastest. Only a search can tell if an attempt has a node, and how fast the model would run
there. So the caller searches for `best_attempt`, passes the result to `handle_search_result`, and repeats that until
`best_attempt` stays the same. During these searches, each attempt is in one of three states:

    unsearched --a node fits, now or after a wait--> ranked by its speed
        |                                                |
        +--no node fits--> skipped <--no node fits any more, or a job has blocked its start

An unsearched attempt counts as fast, so a CPU is chosen only when all GPUs are ruled out. Unlike neighbours, most batch
jobs are never evicted, so an attempt is skipped after 10 s behind such a job, unless it has `waits_behind_jobs`. While
no node has failed, the attempt on all nodes is never skipped, so the request then simply waits.

Two rules protect the neighbours from a model that cannot load:

- After two attempts of a round have evicted a neighbour, the round excludes all nodes with neighbours.
- If the model has failed twice in a row on a node, and loads elsewhere, it may only take free capacity on that node.
  While the node has none, the attempts exclude it (`protected_nodes`).

What is remembered
------------------

    what                                    until
    the results of the searches             the next load has ended, or a new request arrives
    evictions, a failed exclusive attempt   the round ends
    the nodes that have been tried          the model loads, or a later round finds no untried node
    the failed loads of each node           a worker is stable there, or 30 minutes after the latest (`node_failures`)
    where and how the model has loaded      the supervisor exits

Example: `a` has a GPU with a neighbour, `b` has a free GPU, and `c` has only a CPU. The model's file is missing on `b`,
and its estimate is too low for the shared GPU.

    search for             result      then
    any node               a GPU       the load on a exits, and the neighbour is still there
    any but a              a GPU       the load on b exits
    any but a and b        only a CPU  no load yet, because an unsearched attempt may be faster
    only a, exclusive GPU  a GPU       the neighbour is evicted, and the model loads

If the model needs an exclusive GPU at the next request too, all later loads ask for one from the start.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from .node_failures import NodeFailureTracker
from .values import CPU_SPEED, GPU_SPEED, CapacitySearch, FreeNodes

# Limit on failed attempts to load a model that evict another service's model. It is reset by a backoff or a success.
# Without it, a broken command would evict a model on every node.
_MAX_EVICTIONS_PER_ROUND = 2
# Number of times in a row that loading a model must end the same way before the supervisor expects it to again.
_CONCLUSIVE_LOAD_COUNT = 2


class LoadAttempt(NamedTuple):
    """Describes where to try loading a model: on `only_node` if that is set, and never on the `excluded_nodes`."""

    excluded_nodes: frozenset[str] = frozenset()
    only_node: str | None = None
    needs_exclusive_gpu: bool = False
    """True if the worker must not share its GPU with on-demand workers of other services."""
    waits_behind_jobs: bool = False
    """True if the attempt keeps waiting while a batch job occupies its nodes. Other attempts give up after 10 s."""
    needs_free_node: bool = False
    """True if the attempt is made only on a node that is free now, without waiting and without evicting a model."""

    def allows_node(self, node_id: str) -> bool:
        return node_id not in self.excluded_nodes and self.only_node in (None, node_id)

    def restrict_search(self, search: CapacitySearch) -> CapacitySearch:
        """Returns a search for the nodes that both this attempt and the given search allow."""
        excluded_nodes = self.excluded_nodes.union(search.excluded_nodes)
        # A supervisor on an isolated node searches only that node. If this attempt needs a different node, exclude the
        # isolated node too, so that the search finds nothing.
        if search.only_node and self.only_node not in (None, search.only_node):
            excluded_nodes |= {search.only_node}
        return search._replace(
            excluded_nodes=tuple(sorted(excluded_nodes)),
            only_node=search.only_node or self.only_node,
            in_place_candidates=tuple(filter(self.allows_node, search.in_place_candidates)),
            needs_exclusive_gpu=self.needs_exclusive_gpu,
        )


@dataclass
class _SearchResults:
    """What the searches for free nodes have found out while choosing where to load the model next."""

    speeds: dict[LoadAttempt, int] = field(default_factory=dict[LoadAttempt, int])
    """For each attempt whose nodes have been searched, how fast the model would run on the best of those nodes."""
    skipped: set[LoadAttempt] = field(default_factory=set[LoadAttempt])
    """The attempts that are ruled out, because no node fits or because a batch job has blocked them for too long."""
    neighbours: dict[str, set[str]] = field(default_factory=dict[str, set[str]])
    """The claim ids of other services' on-demand workers that any of the searches has seen, by node id."""
    protected_nodes: set[str] = field(default_factory=set[str])
    """The nodes on which the model must not evict other models, because it keeps failing there but loads elsewhere."""


class _LatestSearch(NamedTuple):
    """What the latest search for nodes has found. If the model then fails to load, this helps to plan the retry."""

    was_exclusive: bool = False
    was_estimated_for_gpu: bool = False
    """True if the model's GPU memory was estimated by shoal, and not stated by the user. An estimate may be too low."""
    nodes_with_neighbours: frozenset[str] = frozenset()


class ModelLoadNodeSelector:
    """Chooses the nodes for the next attempt to load one service's model, based on where earlier loads have failed."""

    def __init__(self, failures: NodeFailureTracker) -> None:
        """Begins with no record of where the model has loaded or failed. `failures` counts the failures per node."""
        self._failures = failures
        self._last_loaded_node: str | None = None
        """The node on which the model last loaded; None if it never has, or if that node no longer fits."""
        self._exclusive_instances: set[str] = set()
        """The ids of the latest workers in a row that had a GPU to themselves. After two, all launches ask for that."""
        self._tried_nodes: set[str] = set()
        """The nodes on which the model failed to load. A successful load or `allow_failed_nodes_again` clears it."""
        self._nodes_to_try_exclusively: list[str] = []
        """The nodes on which the model has failed on a shared GPU, and may be retried with the whole GPU, in order."""
        self._eviction_count = 0
        """The number of failed loads since the last backoff or success that have evicted another service's model."""
        self._has_exclusive_attempt_failed = False
        """True if, since the last backoff or success, a load has failed although it had a GPU to itself."""
        self._search_results = _SearchResults()
        self._latest_search = _LatestSearch()

    @property
    def best_attempt(self) -> LoadAttempt | None:
        """The choice of nodes on which the model would run fastest; None if every choice is ruled out.

        A choice counts as fast until a search shows otherwise. In a tie, the most promising choice wins.
        """
        results = self._search_results
        attempts = map(self._without_protected_nodes, self._attempts_by_preference())
        remaining = [attempt for attempt in attempts if attempt not in results.skipped]
        return max(remaining, key=lambda attempt: results.speeds.get(attempt, GPU_SPEED), default=None)

    def _without_protected_nodes(self, attempt: LoadAttempt) -> LoadAttempt:
        """Returns the attempt without the nodes on which this failing model must not evict other models.

        A changed attempt has no stored search result, so it is searched again.
        """
        protected_nodes = set(self._search_results.protected_nodes)
        if self._eviction_count >= _MAX_EVICTIONS_PER_ROUND:
            protected_nodes |= self._latest_search.nodes_with_neighbours
        return attempt._replace(excluded_nodes=attempt.excluded_nodes | protected_nodes)

    @property
    def _has_known_good_node(self) -> bool:
        """True if the model has loaded on some node, and has not failed there since."""
        return self._last_loaded_node is not None and self._last_loaded_node not in self._tried_nodes

    def _attempts_by_preference(self) -> Iterator[LoadAttempt]:
        """Yields the possible choices of nodes for loading a model that may have failed before, the best one first."""
        # If the model has repeatedly loaded only with a GPU to itself, ask for a whole GPU from the start.
        any_node = LoadAttempt(needs_exclusive_gpu=len(self._exclusive_instances) >= _CONCLUSIVE_LOAD_COUNT)
        last_good_node = any_node._replace(only_node=self._last_loaded_node)
        has_failed_since_good_node = bool(self._tried_nodes) and self._has_known_good_node

        # 1. After a failed load, go back to the node on which the model last loaded successfully.
        if has_failed_since_good_node:
            yield last_good_node
        # 2. Try the nodes on which the model has not failed.
        yield from self._attempts_avoiding_failed_nodes(any_node)
        # 3. Where the model failed on a shared GPU, retry with the whole GPU, but only once between two backoffs.
        if not self._has_exclusive_attempt_failed:
            for node_id in self._nodes_to_try_exclusively:
                yield LoadAttempt(only_node=node_id, needs_exclusive_gpu=True)
        # 4. Rather than give up, wait for the node of step 1, even if a batch job occupies it.
        if has_failed_since_good_node:
            yield last_good_node._replace(waits_behind_jobs=True)

    def _attempts_avoiding_failed_nodes(self, any_node: LoadAttempt) -> Iterator[LoadAttempt]:
        """Yields copies of the attempt `any_node` that exclude nodes on which the model has failed, strictest first."""
        failed_since_last_load = frozenset(self._tried_nodes)
        failed_ever = self._failures.nodes_with_failed_loads() | failed_since_last_load
        crashed = frozenset(self._failures.penalized_nodes())

        # Avoid the nodes on which a running worker has crashed, but only if another node is free now. The "crash" may
        # have been a cancel by a user, so avoiding the node is not worth a wait.
        if crashed:
            yield any_node._replace(excluded_nodes=crashed | failed_ever, needs_free_node=True)
            yield any_node._replace(excluded_nodes=crashed | failed_since_last_load, needs_free_node=True)
        if failed_ever != failed_since_last_load:
            yield any_node._replace(excluded_nodes=failed_ever)
        # After a failure, do not queue behind batch jobs, because a long wait would hide the failure from the user.
        yield any_node._replace(excluded_nodes=failed_since_last_load, waits_behind_jobs=not failed_since_last_load)

    def handle_search_result(self, attempt: LoadAttempt, free: FreeNodes, *, is_blocked: bool) -> None:
        """Records a search for nodes to load the model on, and rules out that set of nodes if it is unusable.

        `attempt` says which nodes were searched, and `free` is the result. `is_blocked` is True if the launch has
        waited too long for a node, for example behind a batch job.
        """
        self._record_search_result(attempt, free)
        # If the model loads fine on some node, it must not evict other models on the nodes where it keeps failing.
        if self._has_known_good_node:
            self._forbid_evictions_on_failing_nodes(attempt, free)

        # The searched nodes are usable if one is free, or if waiting for a busy one is still acceptable.
        can_wait_for_busy_node = free.has_busy_node and not attempt.needs_free_node
        has_node = bool(free.names_by_id) or can_wait_for_busy_node
        has_waited_too_long = is_blocked and not attempt.waits_behind_jobs
        if not has_node or has_waited_too_long:
            self._rule_out(attempt)

    def _rule_out(self, attempt: LoadAttempt) -> None:
        """Skips an unusable attempt from now on, unless it is the first one on all nodes, which has no alternative."""
        is_first_attempt_on_all_nodes = attempt.waits_behind_jobs and not self._tried_nodes
        if not is_first_attempt_on_all_nodes:
            self._search_results.skipped.add(attempt)
        elif self._search_results.protected_nodes:
            # Only the nodes on which the model keeps failing are left. Allow it to evict other models there again,
            # because it can no longer load anywhere else.
            self._last_loaded_node = None
            self._search_results.protected_nodes.clear()

    def _record_search_result(self, attempt: LoadAttempt, free: FreeNodes) -> None:
        self._latest_search = _LatestSearch(
            was_exclusive=attempt.needs_exclusive_gpu,
            was_estimated_for_gpu=free.speed not in (None, CPU_SPEED),
            nodes_with_neighbours=frozenset(free.neighbours),
        )
        self._search_results.speeds[attempt] = GPU_SPEED if free.speed is None else free.speed
        for node_id, claim_ids in free.neighbours.items():
            self._search_results.neighbours.setdefault(node_id, set()).update(claim_ids)

    def _forbid_evictions_on_failing_nodes(self, attempt: LoadAttempt, free: FreeNodes) -> None:
        """Excludes each node on which the model keeps failing, unless a load there would evict no other model."""
        nodes_without_eviction = set(free.names_by_id)
        if attempt.needs_exclusive_gpu:
            # This attempt needs a whole GPU, so it would evict any other on-demand model, even if memory is free.
            nodes_without_eviction.difference_update(free.neighbours)
        for node_id in self._failures.nodes_with_failed_loads(at_least=_CONCLUSIVE_LOAD_COUNT):
            may_evict = attempt.allows_node(node_id) and node_id not in nodes_without_eviction
            if may_evict and node_id != self._last_loaded_node:
                self._search_results.protected_nodes.add(node_id)

    def clear_search_results(self) -> None:
        """Discards the stale results of earlier searches, so that each attempt's nodes are searched again."""
        self._search_results = _SearchResults()

    def record_failed_load(self, node_id: str, neighbours: frozenset[str]) -> None:
        """Records that the model has failed to load on a node, so that the next attempt differs from this one.

        `neighbours` has the claim ids of the other services' on-demand workers that still run on the node.
        """
        # Count the failed loads that have evicted other models, so that a broken command cannot evict them everywhere.
        # Nodes do not report an eviction, so assume one if another service's worker has vanished since the search.
        evicted = self._search_results.neighbours.get(node_id, set()) - neighbours
        if evicted:
            self._eviction_count += 1

        self._update_retries_with_whole_gpu(node_id, has_shared_node=bool(neighbours))
        self._tried_nodes.add(node_id)
        self.clear_search_results()

    def _update_retries_with_whole_gpu(self, failed_node: str, *, has_shared_node: bool) -> None:
        """After a model has failed to load beside other models, plans a retry on that node with the GPU to itself.

        The model's memory was only estimated, so the load may have failed merely because the GPU was too full.
        """
        retry_nodes = self._nodes_to_try_exclusively
        if failed_node in retry_nodes:
            retry_nodes.remove(failed_node)
        if self._latest_search.was_exclusive:
            # The load had a whole GPU already, so sharing was not the cause.
            self._has_exclusive_attempt_failed = True
        elif has_shared_node and self._latest_search.was_estimated_for_gpu:
            if failed_node == self._last_loaded_node:
                # Retry this node first. The model has loaded there before, so the node has its file and its engine.
                retry_nodes.insert(0, failed_node)
            else:
                retry_nodes.append(failed_node)

    def record_successful_load(self, node_id: str, instance: str, *, has_exclusive_gpu: bool) -> None:
        """Records that a worker has loaded the model and become ready, whichever supervisor has started it."""
        self._last_loaded_node = node_id
        if not has_exclusive_gpu:
            self._exclusive_instances.clear()
        elif len(self._exclusive_instances) < _CONCLUSIVE_LOAD_COUNT:
            self._exclusive_instances.add(instance)
        self.allow_failed_nodes_again()
        self.reset_retry_limits()

    def reset_retry_limits(self) -> None:
        """Resets the limits on evictions and on retries with a whole GPU, when a backoff begins or a load succeeds.

        It keeps the list of failed nodes, so that the first attempt after a backoff goes to a different node.
        """
        self._eviction_count = 0
        self._has_exclusive_attempt_failed = False
        self.clear_search_results()

    def allow_failed_nodes_again(self) -> None:
        """Forgets which nodes have just failed to load the model, so that each of them may be tried again."""
        self._tried_nodes.clear()
        self._nodes_to_try_exclusively.clear()
        self.clear_search_results()
