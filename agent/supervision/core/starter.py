"""Starts workers, and tracks each start until its worker is listed.

A *start* is one request to launch a worker. It is *pending* until its worker appears, it fails, or it is withdrawn. A
*placed* start has a node. A *queued* start has none, and waits for any suitable node in the cluster's wait queue.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from .events import ActionOutbox, SupervisorEvent
from .node_failures import NodeFailureTracker
from .node_order import WorkerDistribution
from .plan_values import PendingStarts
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
from .worker_sets import WorkerSets

if TYPE_CHECKING:
    from ...client.values import Worker

# Seconds between two searches for a free node, while the searches find none.
_SEARCH_INTERVAL_SECONDS = 1.0


class WorkerStarter:
    """Launches workers, tracks each launch until its worker appears, and paces the searches for free nodes."""

    def __init__(self, failures: NodeFailureTracker, outbox: ActionOutbox) -> None:
        self._failures = failures
        self._outbox = outbox
        self._pending_since: dict[StartWorker, float] = {}
        """The launches whose worker has not appeared yet, oldest first, each with the time at which it began."""
        self._last_start_number = 0
        self._handovers: Mapping[int, WorkerClaim] = {}
        """The resource claim of each actor that is still loading, by the number of its launch."""
        self._topology: Mapping[str, NodeTopology] = {}
        """The failure domains, such as racks, of the nodes with a running or launching worker, by node id."""
        self._result_streak: tuple[bool, float] | None = None
        """Whether the latest search found a free node, and the time since which all searches have had that outcome.

        It is None if there has been no search since the timers were reset.
        """
        self.next_search_at: float = -math.inf

    @property
    def placed_starts(self) -> list[StartWorker]:
        """The pending worker launches for which a node has been chosen."""
        return [start for start in self._pending_since if start.node_id is not None]

    @property
    def queued_starts(self) -> list[StartWorker]:
        """The pending worker launches that have no node yet, and wait for one in the cluster's wait queue."""
        return [start for start in self._pending_since if start.node_id is None]

    def seconds_pending(self, start: StartWorker, now: float) -> float:
        return now - self._pending_since[start]

    def may_search(self, now: float) -> bool:
        return now >= self.next_search_at and not self._failures.is_in_cluster_backoff(now)

    def reset_search_timers(self) -> None:
        """Makes the next search for free nodes due at once, and forgets the outcome of earlier searches."""
        self._result_streak = None
        self.next_search_at = -math.inf

    def reset_no_capacity_timer(self) -> None:
        """Forgets for how long the searches have found no free node. Call it when capacity is about to become free."""
        if self._result_streak is None:
            return
        has_found_node, _ = self._result_streak
        if not has_found_node:
            self._result_streak = None

    def record_search_result(self, free: FreeNodes, now: float) -> float:
        """Records whether a search has found a free node. Returns the seconds since that outcome last changed."""
        has_found_node = bool(free.names_by_id)
        previous_outcome, unchanged_since = self._result_streak or (None, now)
        if previous_outcome != has_found_node:
            unchanged_since = now
        self._result_streak = has_found_node, unchanged_since
        if not has_found_node:
            self.next_search_at = now + _SEARCH_INTERVAL_SECONDS
        return now - unchanged_since

    def planned_distribution(self, sets: WorkerSets, free: FreeNodes | None = None) -> WorkerDistribution:
        """Counts the up-to-date and the launching workers, per node and per failure domain, such as a rack.

        If `free` is given, the result also knows the failure domains of the free nodes, and so can rank those nodes.
        """
        topology = dict(self._topology)
        if free is not None:
            topology |= free.topology
        return WorkerDistribution(self._planned_worker_nodes(sets), topology)

    def _planned_worker_nodes(self, sets: WorkerSets) -> list[str]:
        """Returns the node id of each up-to-date worker, and of each pending launch that has a node."""
        nodes_of_workers = [observed.worker.node_id or "" for observed in sets.current]
        nodes_of_starts = [start.node_id or "" for start in self.placed_starts]
        return nodes_of_workers + nodes_of_starts

    def summarize_pending_starts(self, now: float) -> PendingStarts:
        placed = self.placed_starts
        recent = [start for start in placed if self.seconds_pending(start, now) < GOSSIP_SETTLE_SECONDS]
        return PendingStarts(
            placed_count=len(placed),
            recently_chosen_nodes={start.node_id for start in recent},
            has_queued_start=bool(self.queued_starts),
            may_queue_start=not self._pending_since and not self._failures.is_in_backoff(None, now),
        )

    def update_from_view(
        self, handovers: Mapping[int, WorkerClaim], topology: Mapping[str, NodeTopology], now: float
    ) -> None:
        """Notes which launches have left the cluster's wait queue, because a node has granted them resources.

        `handovers` maps a launch's number to the resources that it has reserved for an actor that is still loading.
        `topology` has the failure domains of the nodes, such as their racks, and is stored for choosing nodes later.
        """
        self._handovers = handovers
        self._topology = topology
        for start in self.queued_starts:
            claim = handovers.get(start.number)
            if claim is not None:
                # The launch has a node now. Its timeout counts from here, because the wait in the queue has no limit.
                del self._pending_since[start]
                placed_start = start._replace(node_id=claim.node_id, node=claim.node)
                self._pending_since[placed_start] = now

    def withdraw_surplus_starts(self, needed: int, starts: Sequence[StartWorker]) -> None:
        """Cancels the newest of the given worker launches, so that only `needed` remain.

        A launch whose actor is already loading is never cancelled, because that actor will become a worker anyway.
        """
        revocable = [start for start in starts if start.number not in self._handovers]
        loading_count = len(starts) - len(revocable)
        keep_count = max(0, needed - loading_count)
        self.withdraw_starts(*revocable[keep_count:])

    def withdraw_starts_with_stale_domains(self, sets: WorkerSets) -> None:
        """Cancels each launch in the cluster's wait queue whose anti-affinity exclusions are out of date.

        A queued launch excludes the failure domains, such as racks, that had a worker when it was queued. That list is
        out of date if another domain has gained a worker, or an excluded domain has none left.
        """
        for start in self.queued_starts:
            worker_nodes = self._planned_worker_nodes(sets)
            # Ignore a new worker on a node that keeps failing. Otherwise each retry on such a node would cost the
            # queued launch its place in the queue.
            reliable_nodes = [node for node in worker_nodes if not self._failures.consecutive_failures(node)]
            excluded_domains = start.search.taken_domains
            allows_occupied_domain = not excluded_domains.issuperset(self._anti_affinity_domains(reliable_nodes))
            excludes_empty_domain = not excluded_domains.issubset(self._anti_affinity_domains(worker_nodes))
            if allows_occupied_domain or excludes_empty_domain:
                self.withdraw_starts(start)

    def _anti_affinity_domains(self, nodes: Sequence[str]) -> set[str]:
        return set(WorkerDistribution(nodes, self._topology).by_anti_affinity_domain)

    def match_worker_to_start(self, worker: Worker, origins: StartOrigins, *, has_returned: bool) -> int | None:
        """Returns the number of the launch request that created a newly listed worker; None if none matches.

        The evidence is the worker's claim, its lease on a node's resources: `origins` says which request made which
        claim. `has_returned` is True if the worker was listed before, for example until a network partition.
        """
        claim_maker = origins.start_number_of(worker)
        if claim_maker is None and has_returned:
            return self._guess_which_launch_created(worker, origins, may_have_own_claim=False)
        if has_returned:
            return claim_maker

        # The worker is new. Its claim may be known only by its id, or not at all.
        best_guess = self._guess_which_launch_created(worker, origins, may_have_own_claim=claim_maker is None)
        if claim_maker is None:
            claim_maker = self._match_start_by_claim_id(worker, origins)
        if claim_maker is None:
            return best_guess

        # A user's `start` function may reuse an earlier request's claim, for example to restart an actor. So if the
        # request that made the claim is over, prefer one that is still pending.
        may_be_reused_claim = claim_maker in origins.granted_starts and not self._is_pending(claim_maker)
        return best_guess if may_be_reused_claim and self._is_pending(best_guess) else claim_maker

    def _match_start_by_claim_id(self, worker: Worker, origins: StartOrigins) -> int | None:
        """Finds the launch that created a worker by comparing only claim ids, and not nodes.

        A worker on an embedded agent needs this, because its claim is granted by another agent on the same machine. If
        several launches match, a pending one wins, preferably one on the worker's node.
        """
        starts_on_node = [start.number for start in self.placed_starts if start.node_id == worker.node_id]
        candidates = origins.starts_with_claim_id(worker.claim_id)
        return max(candidates, key=lambda number: (number in starts_on_node, self._is_pending(number)), default=None)

    def _is_pending(self, start_number: int | None) -> bool:
        return any(start.number == start_number for start in self._pending_since)

    def _guess_which_launch_created(
        self, worker: Worker, origins: StartOrigins, *, may_have_own_claim: bool
    ) -> int | None:
        """Guesses which launch request (start) has created a worker whose resource claim does not reveal that.

        `may_have_own_claim` is True if the worker is new, and its claim belongs to no known request.

        A wrong guess usually just causes a surplus worker. But if the worker really came from a later job, the guessed
        job is cancelled, and a worker is missing until the later request times out.
        """
        starts_on_node = [start.number for start in self.placed_starts if start.node_id == worker.node_id]
        queued_starts = [start.number for start in self.queued_starts]

        # 1. Take the oldest pending request for the worker's node, or else the one in the wait queue. Skip a request
        #    whose worker would have been recognised by its claim.
        for number in starts_on_node + queued_starts:
            if number not in origins.identified_starts:
                return number

        # 2. Take a request for the worker's node whose known claim may belong to another process, such as a cache.
        if may_have_own_claim:
            for number in starts_on_node:
                if number in origins.presumed_starts:
                    return number

        # 3. Take the latest request if it is no longer pending. It may have been cancelled too late to stop the worker.
        latest = self._last_start_number
        if latest and not self._is_pending(latest) and latest not in origins.identified_starts:
            return latest
        return None

    def complete_start(self, start_number: int, now: float) -> bool:
        """Marks a launch as done, because its worker has appeared. Returns False if it was no longer pending."""
        if self.pop_start(start_number) is None:
            return False
        self._failures.record_success(None, now)
        self.reset_search_timers()
        self._outbox.add(WithdrawStart(start_number))
        return True

    def pop_start(self, start_number: int) -> StartWorker | None:
        """Removes and returns the pending worker launch with this number; None if there is none."""
        start = next((pending for pending in self._pending_since if pending.number == start_number), None)
        if start is not None:
            del self._pending_since[start]
        return start

    def withdraw_starts(
        self, *starts: StartWorker, unavailability: NodeUnavailability | None = None, has_timed_out: bool = False
    ) -> None:
        """Cancels pending worker launches, and logs why. A timeout is also published as the service's last failure."""
        if has_timed_out:
            reason = "no worker appeared within the start time"
        elif unavailability is not None:
            reason = f"that node {unavailability.value}"
        else:
            reason = "it is no longer needed"

        for start in starts:
            del self._pending_since[start]
            text = f"cancels {start.description}: {reason}"
            if has_timed_out:
                self._outbox.add(SupervisorEvent(text, failure=text, failed_start=start.number))
            else:
                self._outbox.log(text)
            self._outbox.add(WithdrawStart(start.number))

    def begin_start(
        self, node_id: str | None, node: str | None, search: CapacitySearch, now: float, label: str = ""
    ) -> StartWorker:
        """Launches a worker on the node. If the node is None, the launch waits for one in the cluster's wait queue."""
        self._last_start_number += 1
        start = StartWorker(self._last_start_number, node_id, node, search, label)
        self._pending_since[start] = now
        self._outbox.add(start)
        return start
