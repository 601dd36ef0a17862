"""Starts workers on the best free nodes, and tracks each start until its worker is listed.

A *start* is one request to launch a worker. It is *pending* until its worker appears, it fails, or it is withdrawn. A
*placed* start has a node. A *queued* start has none, and waits for any suitable node in the cluster's wait queue.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from .events import ActionOutbox, SupervisorEvent
from .node_failures import NodeFailureTracker
from .node_order import WorkerDistribution, best_node_for_worker
from .start_origins import StartOrigins
from .values import (
    GOSSIP_SETTLE_SECONDS,
    CapacitySearch,
    FreeNodes,
    NodeTopology,
    NodeUnavailability,
    StartWorker,
    WithdrawStart,
    WorkerClaim,
)
from .worker_sets import WorkerSets, distribution_of

if TYPE_CHECKING:
    from ...client.values import Worker

# Seconds between two searches for a free node, while the searches find none.
_SEARCH_INTERVAL_SECONDS = 1.0


class WorkerStarter:
    """Issues the actions that start workers, tracks the pending starts, and paces the searches for free nodes."""

    def __init__(self, failures: NodeFailureTracker, outbox: ActionOutbox) -> None:
        self._failures, self._outbox = failures, outbox
        self._pending_since: dict[StartWorker, float] = {}
        """Oldest first, each with its time."""
        self._last_start_number = 0
        """The number of the latest start."""
        self._handovers: Mapping[int, WorkerClaim] = {}
        """By the number of a start, the claim that it has made for an actor that is loading."""
        self._topology: Mapping[str, NodeTopology] = {}
        """Those of the latest view."""
        self._result_streak: tuple[bool, float] | None = None
        """True if the searches have found a free node, False if none; and since when. None after a change."""
        self.next_search_at: float = -math.inf
        """The earliest time for the next search."""

    @property
    def placed_starts(self) -> list[StartWorker]:
        """The pending starts for which a node has been chosen."""
        return [start for start in self._pending_since if start.node_id is not None]

    @property
    def queued_starts(self) -> list[StartWorker]:
        """The pending starts that have no node yet, and wait for one in the cluster's wait queue."""
        return [start for start in self._pending_since if start.node_id is None]

    def seconds_pending(self, start: StartWorker, now: float) -> float:
        return now - self._pending_since[start]

    def may_search(self, now: float) -> bool:
        return now >= self.next_search_at and not self._failures.is_in_cluster_backoff(now)

    def reset_search_timers(self) -> None:
        """Makes the next search for free nodes due at once, and forgets the outcome of earlier searches."""
        self._result_streak, self.next_search_at = None, -math.inf

    def reset_no_capacity_timer(self) -> None:
        """Forgets for how long the searches have found no free node. Call it when capacity is about to become free."""
        if self._result_streak is not None and not self._result_streak[0]:
            self._result_streak = None

    def record_search_result(self, free: FreeNodes, now: float) -> float:
        """Records whether a search has found a free node. Returns the seconds since that outcome last changed."""
        if self._result_streak is None or self._result_streak[0] != bool(free.names_by_id):
            self._result_streak = bool(free.names_by_id), now
        if not free.names_by_id:
            self.next_search_at = now + _SEARCH_INTERVAL_SECONDS
        return now - self._result_streak[1]

    def planned_distribution(self, sets: WorkerSets, free: FreeNodes | None = None) -> WorkerDistribution:
        """Counts the up-to-date workers and the pending starts, per node and per failure domain.

        If `free` is given, the result also knows the failure domains of the free nodes, and so can rank those nodes.
        """
        sites = dict(self._topology)
        if free is not None:
            sites |= free.topology
        return WorkerDistribution(self._planned_worker_nodes(sets), sites)

    def _planned_worker_nodes(self, sets: WorkerSets) -> list[str]:
        """Returns one node id for each up-to-date worker, and one for each pending start that has a node."""
        return [each.node_id or "" for each in (*(observed.worker for observed in sets.current), *self.placed_starts)]

    def start_on_best_nodes(self, free: FreeNodes, sets: WorkerSets, max_workers: int, now: float) -> list[str]:
        """Starts up to `max_workers` workers on the best free nodes, and returns the names of those nodes.

        It starts fewer workers if a later search may find a better node for the next one.
        """
        names: list[str] = []
        staying = self.planned_distribution(sets, free)
        outdated = distribution_of(sets.outdated, free.topology)
        # The free capacity of a node that has just got a start may be gone. Another node would spoil the spread.
        recent = {
            start.node_id for start in self.placed_starts if self.seconds_pending(start, now) < GOSSIP_SETTLE_SECONDS
        }
        # For a moment, the view lacks the real GPU of a worker that has just stopped.
        is_early = self.record_search_result(free, now) < GOSSIP_SETTLE_SECONDS

        fewest = math.inf
        for _ in range(max_workers):
            best = best_node_for_worker(free, staying, outdated, self._failures, recent)
            if best is None or best in recent or (is_early and best in free.integrated_gpu_nodes):
                break
            if staying.count_in_spread_domain(best) > fewest:  # the answer may lack other domains that are as empty
                break
            fewest = staying.count_in_spread_domain(best)
            staying.add_workers(best)
            recent.add(best)
            names.append(free.names_by_id[best])
            self.begin_start(best, free.names_by_id[best], CapacitySearch(), now)
        return names

    def enqueue_start(self, search: CapacitySearch, now: float) -> bool:
        """Puts a start into the cluster's wait queue, and returns True if it did so.

        It does nothing during a backoff, or while another start is pending. One queued start at a time is enough,
        because the next is queued as soon as the previous one has its worker.
        """
        if self._pending_since or self._failures.is_in_backoff(None, now):
            return False
        self.begin_start(None, None, search, now)
        return True

    def update_from_view(
        self, handovers: Mapping[int, WorkerClaim], topology: Mapping[str, NodeTopology], now: float
    ) -> None:
        """Stores the arguments, and records the node of each queued start that has reserved resources for an actor."""
        self._handovers = handovers
        self._topology = topology
        for start in self.queued_starts:
            if (claim := handovers.get(start.number)) is not None:
                del self._pending_since[start]
                self._pending_since[start._replace(node_id=claim.node_id, node=claim.node)] = now

    def withdraw_surplus_starts(self, needed: int, starts: Sequence[StartWorker]) -> None:
        """Withdraws the newest of the `starts`, so that only `needed` remain.

        A start whose actor is already loading is never withdrawn, because that actor will appear as a worker anyway.
        """
        revocable = [start for start in starts if start.number not in self._handovers]
        loading = len(starts) - len(revocable)
        self.withdraw_starts(*revocable[max(0, needed - loading) :])

    def withdraw_starts_with_stale_domains(self, sets: WorkerSets) -> None:
        """Withdraws each queued start whose list of failure domains to avoid, for anti-affinity, is out of date.

        The list is out of date if it lacks a domain that has a worker, or includes a domain that has none.
        """
        for start in self.queued_starts:
            # Another try on a failing node must not cost the queued start its turn each time.
            lasting = (
                node for node in self._planned_worker_nodes(sets) if not self._failures.consecutive_failures(node)
            )
            must_be_taken = set(WorkerDistribution(lasting, self._topology).by_anti_affinity_domain)
            may_be_taken = set(self.planned_distribution(sets).by_anti_affinity_domain)
            if not must_be_taken <= start.search.taken_domains <= may_be_taken:
                self.withdraw_starts(start)

    def match_worker_to_start(self, worker: Worker, origins: StartOrigins, *, has_returned: bool) -> int | None:
        """Returns the number of the start that launched a newly listed worker, or None if no start matches.

        That start may have been withdrawn already. `has_returned` is True if the worker is not really new, but was
        listed before, for example until a network partition.
        """
        known = origins.start_number_of(worker)
        is_unknown = known is None and not has_returned
        if is_unknown:
            known = self._match_start_by_claim_id(worker, origins)
        guessed = self._guess_start_number(worker, origins, may_have_own_claim=is_unknown)
        # A function may keep a claim for a later start: in a pool, or to restart an actor on the same claim.
        is_passed_on = known in origins.granted_starts and not self._is_pending(known) and not has_returned
        if known is None or (is_passed_on and self._is_pending(guessed)):
            return guessed
        return known

    def _match_start_by_claim_id(self, worker: Worker, origins: StartOrigins) -> int | None:
        """Finds a worker's start by the id of its resource claim alone, whichever node has granted the claim.

        A worker on an embedded agent needs this, because another agent on the same machine owns the GPUs and grants the
        claim. If several starts have used the same claim id, a pending start wins, preferably one on the worker's node.
        """
        on_node = [start.number for start in self.placed_starts if start.node_id == worker.node_id]
        numbers = origins.starts_with_claim_id(worker.claim_id)
        return max(numbers, key=lambda number: (number in on_node, self._is_pending(number)), default=None)

    def _is_pending(self, start_number: int | None) -> bool:
        return any(start.number == start_number for start in self._pending_since)

    def _guess_start_number(self, worker: Worker, origins: StartOrigins, *, may_have_own_claim: bool) -> int | None:
        """Guesses which start has launched a worker, for when the worker's resource claim does not reveal that.

        `origins.identified_starts` are unlikely candidates, because their workers would be recognised by their claims.

        A wrong guess usually just causes a surplus worker. But if the worker really came from a later job, the guessed
        job is cancelled, and a worker is missing until the later start times out.
        """
        on_node = [start.number for start in self.placed_starts if start.node_id == worker.node_id]
        # 1. Among the starts that are not identified: the oldest on the worker's node, or else the queued one.
        for number in (*on_node, *(start.number for start in self.queued_starts)):
            if number not in origins.identified_starts:
                return number
        # 2. A start on that node whose own claim may be a helper's, while its worker has claimed for itself.
        if may_have_own_claim:
            for number in on_node:
                if number in origins.presumed_starts:
                    return number
        # 3. The latest start, if it is closed. It may have had its claim when it was withdrawn.
        latest = self._last_start_number
        if latest and not self._is_pending(latest) and latest not in origins.identified_starts:
            return latest
        return None

    def complete_start(self, start_number: int, now: float) -> bool:
        """Marks a start as done, because its worker has appeared. Returns False if the start was no longer pending."""
        if self.pop_start(start_number) is None:
            return False
        self._failures.record_success(None, now)
        self.reset_search_timers()
        self._outbox.add(WithdrawStart(start_number))
        return True

    def pop_start(self, start_number: int) -> StartWorker | None:
        """Removes the pending start with this number, and returns it. Returns None if there is no such start."""
        start = next((each for each in self._pending_since if each.number == start_number), None)
        if start is not None:
            del self._pending_since[start]
        return start

    def withdraw_starts(
        self, *starts: StartWorker, unavailability: NodeUnavailability | None = None, has_timed_out: bool = False
    ) -> None:
        """Cancels pending starts, and logs the reason. A timeout is also published as the service's last failure."""
        why = "it is no longer needed" if unavailability is None else f"that node {unavailability.value}"
        for start in starts:
            del self._pending_since[start]
            text = (
                f"cancels {start.description}: {'no worker appeared within the start time' if has_timed_out else why}"
            )
            if has_timed_out:
                self._outbox.add(SupervisorEvent(text, failure=text, failed_start=start.number))
            else:
                self._outbox.log(text)
            self._outbox.add(WithdrawStart(start.number))

    def begin_start(self, node_id: str | None, node: str | None, search: CapacitySearch, now: float) -> None:
        """Emits the action that starts a worker on the node. Without a node, the start joins the wait queue."""
        self._last_start_number += 1
        start = StartWorker(self._last_start_number, node_id, node, search)
        self._pending_since[start] = now
        self._outbox.add(start)
