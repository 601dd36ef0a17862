"""`Tries`: chooses the nodes for the next load of an on-demand model, after loads that have exited.

A failed load says little about the next one. The node may lack the model's file or its engine, or the memory estimate
may be too low for a shared GPU. So the request stays held, and the model is tried elsewhere. No I/O, and no clock.

A *try* is one load. It seldom names a node: it leaves nodes out, and the wait queue chooses among the others. A *round*
is the tries between two backoffs; `on_demand` decides when a round ends. *Neighbours* are the on-demand workers of
other services. All nodes are named by id.

Choosing a try
--------------

`_in_order` lists the possible tries, the preferred one first. `best` is the first of the fastest. Only a search can
tell if a try has a node, and how fast the model would run there. So the caller searches for `best`, reports the answer
to `searched`, and repeats that until `best` stays the same. During these searches, each try is in one of three states:

    unsearched --a node fits, now or after a wait--> ranked by its speed
        |                                                |
        +--no node fits--> skipped <--no node fits any more, or a job has blocked its start

An unsearched try counts as fast, so a CPU is chosen only when all GPUs are ruled out. Unlike a neighbour, a batch job
is never evicted, so a try is skipped after 10 s behind a job, unless the try is *patient*. While no node has failed,
the try on all nodes is never skipped, so the request then simply waits.

Two rules protect the neighbours from a model that cannot load:

- After two tries of a round have evicted a neighbour, the round leaves out all nodes with neighbours.
- If the model has failed twice in a row on a node, and loads elsewhere, it may only take free capacity there. While
  that node has none, the tries leave it out (`spared`).

What is remembered
------------------

    what                                until
    the answers to the searches         the next load has ended, or a new request arrives
    the evictions and the try alone     the round ends
    the nodes that have been tried      the model loads, or a later round finds no untried node
    the failed loads of each node       a worker proves itself there, or 30 minutes after the latest (`FailureMemory`)
    where and how the model has loaded  the supervisor exits

Example: `a` has a GPU with a neighbour, `b` has a free GPU, and `c` has only a CPU. The model's file is missing on `b`,
and its estimate is too low for the shared GPU.

    search for       answer      then
    any node         a GPU       the load on a exits, and the neighbour is still there
    any but a        a GPU       the load on b exits
    any but a and b  only a CPU  no load yet, because an unsearched try may be faster
    only a, alone    a GPU       the neighbour is evicted, and the model loads

If the model needs its own GPU at the next request too, all later loads begin alone.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from .node_failures import FailureMemory
from .values import CPU_SPEED, GPU_SPEED, CapacitySearch, FreeNodes

# Limit of the tries in one round that evict. Without it, a wrong command would unload a model on each node.
_MOST_EVICTIONS = 2
# Number of loads with the same outcome that rule out chance.
_CONCLUSIVE = 2


class Try(NamedTuple):
    """The nodes for one load: `only` this one, or any but those to `avoid`."""

    avoid: frozenset[str] = frozenset()
    only: str | None = None
    alone: bool = False
    """The worker shares its GPU with no neighbour."""
    is_patient: bool = False
    """The start waits even behind a job."""
    needs_free_node: bool = False
    """The try is not worth an eviction or a wait."""

    def allows(self, node_id: str) -> bool:
        return node_id not in self.avoid and self.only in (None, node_id)

    def narrowed(self, search: CapacitySearch) -> CapacitySearch:
        """Returns the search for the nodes that both this try and the search allow."""
        avoid = self.avoid.union(search.avoid)
        # An isolated supervisor searches only its own node. A try for another node must then find nothing.
        if search.only and self.only not in (None, search.only):
            avoid |= {search.only}
        return search._replace(
            avoid=tuple(sorted(avoid)),
            only=search.only or self.only,
            clearable=tuple(filter(self.allows, search.clearable)),
            alone=self.alone,
        )


@dataclass
class _Searches:
    """The answers to all searches for the coming load."""

    speeds: dict[Try, int] = field(default_factory=dict[Try, int])
    """For each try that has been searched, the model's speed on the best of its nodes."""
    skipped: set[Try] = field(default_factory=set[Try])
    """The tries that have no node, or that a job has blocked."""
    neighbours: dict[str, set[str]] = field(default_factory=dict[str, set[str]])
    """By node, the claim ids of all neighbours that any of the searches has seen."""
    spared: set[str] = field(default_factory=set[str])
    """The nodes without free capacity on which the model keeps failing, while it loads elsewhere."""


class _LatestSearch(NamedTuple):
    """The latest search. The last one before a load is for the try that is then made, so it describes that load."""

    was_alone: bool = False
    was_estimated_for_gpu: bool = False
    """The model's GPU memory is shoal's estimate, and so may be too low. An amount that the user has stated is not."""
    nodes_with_neighbours: frozenset[str] = frozenset()


class Tries:
    """The tries of one service."""

    def __init__(self, failures: FailureMemory) -> None:
        self._failures = failures
        self._loaded_on: str | None = None
        """The node on which the model last loaded. None if it never has, or if that node no longer suits."""
        self._loaded_alone: set[str] = set()
        """The instances of the latest workers, as long as each had its GPU to itself."""
        self._tried: set[str] = set()
        """The nodes that have failed since the model last loaded anywhere, or since `start_over`."""
        self._to_try_alone: list[str] = []
        """The tried nodes on which the model failed beside neighbours, in the order of their tries."""
        self._evictions = 0
        """The number of failed tries in this round that have evicted a neighbour."""
        self._has_failed_alone = False
        """A try of this round has failed although it had the GPU to itself."""
        self._searches = _Searches()
        self._latest_search = _LatestSearch()

    @property
    def best(self) -> Try | None:
        """The first of the fastest tries; None if none is left. A try counts as fast until a search says otherwise."""
        searches = self._searches
        protected = set(searches.spared)
        if self._evictions >= _MOST_EVICTIONS:
            protected |= self._latest_search.nodes_with_neighbours
        # A try that leaves out a further node is another try, and so gets a search of its own.
        tries = [each._replace(avoid=each.avoid | protected) for each in self._in_order()]
        left = [each for each in tries if each not in searches.skipped]
        return max(left, key=lambda each: searches.speeds.get(each, GPU_SPEED), default=None)

    @property
    def _has_good_node(self) -> bool:
        """True if the model has loaded on some node, and has not failed there since."""
        return self._loaded_on is not None and self._loaded_on not in self._tried

    def _in_order(self) -> Iterator[Try]:
        """Yields the possible tries, the preferred one first."""
        alone = len(self._loaded_alone) >= _CONCLUSIVE
        tried = frozenset(self._tried)
        failed = self._failures.failed_nodes() | tried
        crashed = frozenset(self._failures.blamed_nodes())
        may_return = bool(tried) and self._has_good_node

        # 1. After a failure elsewhere, the node on which the model last loaded.
        if may_return:
            yield Try(only=self._loaded_on, alone=alone)
        # 2. A node on which no worker has recently crashed after its load. The node must be free, because a user's
        #    cancel looks like such a crash.
        if crashed:
            yield Try(avoid=crashed | failed, alone=alone, needs_free_node=True)
            yield Try(avoid=crashed | tried, alone=alone, needs_free_node=True)
        # 3. A node on which no failed load is remembered.
        if failed != tried:
            yield Try(avoid=failed, alone=alone)
        # 4. Any node that has not been tried. After a failure, a wait behind a job would hide that failure.
        yield Try(avoid=tried, alone=alone, is_patient=not tried)
        # 5. A node on which the model failed beside neighbours, now with the GPU to itself. A round has one such try.
        if not self._has_failed_alone:
            for node_id in self._to_try_alone:
                yield Try(only=node_id, alone=True)
        # 6. The node of step 1, even behind a job. The model loads there, so a wait is better than a backoff.
        if may_return:
            yield Try(only=self._loaded_on, alone=alone, is_patient=True)

    def searched(self, asked: Try, free: FreeNodes, *, is_blocked: bool) -> None:
        """Takes the answer to the search for a try. `is_blocked`: its start has waited for a job for too long."""
        self._remember_answer(asked, free)
        if self._has_good_node:
            self._spare_failing_nodes(asked, free)

        is_worth_waiting = free.is_busy and not asked.needs_free_node
        has_node = bool(free.names) or is_worth_waiting
        if has_node and (asked.is_patient or not is_blocked):
            return
        is_first_try_on_all_nodes = asked.is_patient and not self._tried
        if not is_first_try_on_all_nodes:
            self._searches.skipped.add(asked)
        elif self._searches.spared:
            # Only spared nodes are left. So the model no longer loads elsewhere, and may evict there again.
            self._loaded_on = None
            self._searches.spared.clear()

    def _remember_answer(self, asked: Try, free: FreeNodes) -> None:
        self._latest_search = _LatestSearch(
            was_alone=asked.alone,
            was_estimated_for_gpu=free.speed not in (None, CPU_SPEED),
            nodes_with_neighbours=frozenset(free.neighbours),
        )
        self._searches.speeds[asked] = GPU_SPEED if free.speed is None else free.speed
        for node_id, claim_ids in free.neighbours.items():
            self._searches.neighbours.setdefault(node_id, set()).update(claim_ids)

    def _spare_failing_nodes(self, asked: Try, free: FreeNodes) -> None:
        """Spares each node of this try on which the model keeps failing, unless it could load there without harm."""
        harmless = set(free.names)
        if asked.alone:  # it would evict the neighbours even where capacity is free
            harmless.difference_update(free.neighbours)
        for node_id in self._failures.failed_nodes(times=_CONCLUSIVE):
            if asked.allows(node_id) and node_id != self._loaded_on and node_id not in harmless:
                self._searches.spared.add(node_id)

    def forget_searches(self) -> None:
        """Makes each try unsearched again, because the answers are out of date."""
        self._searches = _Searches()

    def failed(self, node_id: str, neighbours: frozenset[str]) -> None:
        """Notes a failed load. `neighbours`: the claim ids of those that the node still has."""
        # No node reports whom a load has evicted. So a neighbour that has gone since the searches counts as evicted.
        evicted = self._searches.neighbours.get(node_id, set()) - neighbours
        if evicted:
            self._evictions += 1

        load = self._latest_search
        if node_id in self._to_try_alone:
            self._to_try_alone.remove(node_id)
        if load.was_alone:
            self._has_failed_alone = True
        elif neighbours and load.was_estimated_for_gpu:
            if node_id == self._loaded_on:  # that node is known to have the model's file and its engine
                self._to_try_alone.insert(0, node_id)
            else:
                self._to_try_alone.append(node_id)

        self._tried.add(node_id)
        self.forget_searches()

    def loaded(self, node_id: str, instance: str, *, is_alone: bool) -> None:
        """Notes a worker that has become ready, whichever supervisor has started it."""
        self._loaded_on = node_id
        if not is_alone:
            self._loaded_alone.clear()
        elif len(self._loaded_alone) < _CONCLUSIVE:
            self._loaded_alone.add(instance)
        self.start_over()
        self.end_round()

    def end_round(self) -> None:
        """Renews the limits of a round. The tried nodes stay so, and the next round begins with the others."""
        self._evictions = 0
        self._has_failed_alone = False
        self.forget_searches()

    def start_over(self) -> None:
        """Gives each node another try."""
        self._tried.clear()
        self._to_try_alone.clear()
        self.forget_searches()
