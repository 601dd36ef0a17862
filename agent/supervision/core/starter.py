"""`Starter`: chooses the nodes for a supervisor's new workers, and follows each start until its worker appears."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from .events import ActionOutbox, SupervisorEvent
from .node_failures import FailureMemory
from .node_order import Occupancy, best_node
from .start_origins import Origins
from .values import (
    STEADY_SECONDS,
    CapacitySearch,
    FreeNodes,
    NodeClosure,
    NodeSite,
    StartWorker,
    WithdrawStart,
    WorkerClaim,
)
from .worker_sets import WorkerSets, occupancy_of

if TYPE_CHECKING:
    from ...client.values import Worker

# Seconds between two searches for free capacity while there is none.
_SEARCH_SECONDS = 1.0


class Starter:
    """The open starts of one supervisor, and what its searches for free capacity have found."""

    def __init__(self, failures: FailureMemory, outbox: ActionOutbox) -> None:
        self._failures, self._outbox = failures, outbox
        self._open: dict[StartWorker, float] = {}
        """Oldest first, each with its time."""
        self._last_number = 0
        """The number of the latest start."""
        self._handovers: Mapping[int, WorkerClaim] = {}
        """By the number of a start, the claim that it has made for an actor that is loading."""
        self._sites: Mapping[str, NodeSite] = {}
        """Those of the latest view."""
        self._outcome: tuple[bool, float] | None = None
        """True if the searches have found a free node, False if none; and since when. None after a change."""
        self.next_search: float = -math.inf
        """The earliest time for the next search."""

    @property
    def placed(self) -> list[StartWorker]:
        return [start for start in self._open if start.node_id is not None]

    @property
    def queued(self) -> list[StartWorker]:
        return [start for start in self._open if start.node_id is None]

    def age(self, start: StartWorker, now: float) -> float:
        return now - self._open[start]

    def may_search(self, now: float) -> bool:
        return now >= self.next_search and not self._failures.pauses_all(now)

    def forget_searches(self) -> None:
        self._outcome, self.next_search = None, -math.inf

    def forget_no_capacity(self) -> None:
        """Notes that capacity is about to become free, so that the time without it does not count."""
        if self._outcome is not None and not self._outcome[0]:
            self._outcome = None

    def searched(self, free: FreeNodes, now: float) -> float:
        """Returns for how many seconds the searches have found a free node, or none."""
        if self._outcome is None or self._outcome[0] != bool(free.names):
            self._outcome = bool(free.names), now
        if not free.names:
            self.next_search = now + _SEARCH_SECONDS
        return now - self._outcome[1]

    def staying(self, sets: WorkerSets, free: FreeNodes | None = None) -> Occupancy:
        """Counts the current workers and the starts on nodes. With `free`, the result can judge those nodes too."""
        sites = dict(self._sites)
        if free is not None:
            sites |= free.sites
        return Occupancy(self._staying_nodes(sets), sites)

    def _staying_nodes(self, sets: WorkerSets) -> list[str]:
        return [each.node_id or "" for each in (*(observed.worker for observed in sets.current), *self.placed)]

    def start_on_best(self, free: FreeNodes, sets: WorkerSets, number: int, now: float) -> list[str]:
        """Starts up to `number` workers, and returns their nodes' names."""
        names: list[str] = []
        staying = self.staying(sets, free)
        outdated = occupancy_of(sets.outdated, free.sites)
        # The free capacity of a node that has just got a start may be gone. Another node would spoil the spread.
        recent = {start.node_id for start in self.placed if self.age(start, now) < STEADY_SECONDS}
        # For a moment, the view lacks the real GPU of a worker that has just stopped.
        is_early = self.searched(free, now) < STEADY_SECONDS

        fewest = math.inf
        for _ in range(number):
            best = best_node(free, staying, outdated, self._failures, recent)
            if best is None or best in recent or (is_early and best in free.graphics):
                break
            if staying.in_spread_domain(best) > fewest:  # the answer may lack other domains that are as empty
                break
            fewest = staying.in_spread_domain(best)
            staying.add(best)
            recent.add(best)
            names.append(free.names[best])
            self.begin(best, free.names[best], CapacitySearch(), now)
        return names

    def enqueue(self, within: CapacitySearch, now: float) -> bool:
        """Returns True if it has queued a start. One is enough, because the next follows it at once."""
        if self._open or self._failures.is_paused(None, now):
            return False
        self.begin(None, None, within, now)
        return True

    def follow(self, handovers: Mapping[int, WorkerClaim], sites: Mapping[str, NodeSite], now: float) -> None:
        """Notes the starts whose actors are loading. Such a start has left the wait queue, and has a node."""
        self._handovers = handovers
        self._sites = sites
        for start in self.queued:
            if (claim := handovers.get(start.number)) is not None:
                del self._open[start]
                self._open[start._replace(node_id=claim.node_id, node=claim.node)] = now

    def withdraw_beyond(self, needed: int, starts: Sequence[StartWorker]) -> None:
        """Withdraws the newest of these starts. An actor that is loading will appear anyway, so its start counts on."""
        revocable = [start for start in starts if start.number not in self._handovers]
        loading = len(starts) - len(revocable)
        self.withdraw(*revocable[max(0, needed - loading) :])

    def withdraw_for_other_domains(self, sets: WorkerSets) -> None:
        """Withdraws a queued start that could break anti-affinity, or that leaves out a domain without a worker."""
        for start in self.queued:
            # Another try on a failing node must not cost the queued start its turn each time.
            lasting = (node for node in self._staying_nodes(sets) if not self._failures.streak(node))
            must_be_taken = set(Occupancy(lasting, self._sites).by_anti_affinity)
            may_be_taken = set(self.staying(sets).by_anti_affinity)
            if not must_be_taken <= start.within.taken <= may_be_taken:
                self.withdraw(start)

    def start_of(self, worker: Worker, origins: Origins, *, has_returned: bool) -> int | None:
        """Returns the number of the start that a newly listed worker came from. That start may have been withdrawn."""
        known = origins.start_of(worker)
        is_unknown = known is None and not has_returned
        if is_unknown:
            known = self._start_at_gpu_owner(worker, origins)
        guessed = self._guess_start(worker, origins, may_have_own_claim=is_unknown)
        # A function may keep a claim for a later start: in a pool, or to restart an actor on the same claim.
        is_passed_on = known in origins.granted and not self._is_open(known) and not has_returned
        if known is None or (is_passed_on and self._is_open(guessed)):
            return guessed
        return known

    def _start_at_gpu_owner(self, worker: Worker, origins: Origins) -> int | None:
        """Finds the start of a worker on an embedded agent, whose claim the owner of the machine's GPUs has granted.

        Only the claim's id tells that start. If users choose one id on each machine, an open start is the likeliest.
        """
        on_node = [start.number for start in self.placed if start.node_id == worker.node_id]
        numbers = origins.starts_with_claim_id(worker.claim_id)
        return max(numbers, key=lambda number: (number in on_node, self._is_open(number)), default=None)

    def _is_open(self, number: int | None) -> bool:
        return any(start.number == number for start in self._open)

    def _guess_start(self, worker: Worker, origins: Origins, *, may_have_own_claim: bool) -> int | None:
        """Guesses the start of a worker whose claim does not tell it.

        A wrong guess usually causes a surplus. But if a later job has overtaken the guessed job, the guessed job is
        cancelled, and a worker is missing until the later start's time is over.
        """
        on_node = [start.number for start in self.placed if start.node_id == worker.node_id]
        # 1. Among the starts that are not identified: the oldest on the worker's node, or else the queued one.
        for number in (*on_node, *(start.number for start in self.queued)):
            if number not in origins.identified:
                return number
        # 2. A start on that node whose own claim may be a helper's, while its worker has claimed for itself.
        if may_have_own_claim:
            for number in on_node:
                if number in origins.presumed:
                    return number
        # 3. The latest start, if it is closed. It may have had its claim when it was withdrawn.
        latest = self._last_number
        if latest and not self._is_open(latest) and latest not in origins.identified:
            return latest
        return None

    def settle(self, number: int, now: float) -> bool:
        """Closes a start whose worker has appeared. Returns False if the start was closed already."""
        if self.pop(number) is None:
            return False
        self._failures.succeeded(None, now)
        self.forget_searches()
        self._outbox.add(WithdrawStart(number))
        return True

    def pop(self, number: int) -> StartWorker | None:
        start = next((each for each in self._open if each.number == number), None)
        if start is not None:
            del self._open[start]
        return start

    def withdraw(self, *starts: StartWorker, closure: NodeClosure | None = None, is_late: bool = False) -> None:
        why = "it is no longer needed" if closure is None else f"that node {closure.value}"
        for start in starts:
            del self._open[start]
            text = f"cancels {start.title}: {'no worker appeared within the start time' if is_late else why}"
            if is_late:
                self._outbox.add(SupervisorEvent(text, failure=text, failed_start=start.number))
            else:
                self._outbox.log(text)
            self._outbox.add(WithdrawStart(start.number))

    def begin(self, node_id: str | None, node: str | None, within: CapacitySearch, now: float) -> None:
        self._last_number += 1
        start = StartWorker(self._last_number, node_id, node, within)
        self._open[start] = now
        self._outbox.add(start)
