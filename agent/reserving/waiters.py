"""`WaiterList`: identical requests that queue together, oldest first, and the totals reported to nodes. No I/O."""

from __future__ import annotations

import math
from bisect import insort
from collections import Counter
from collections.abc import Container, Iterator
from itertools import islice

import attrs

# Seconds for which a job array keeps its place in the wait queue between two tasks. The array requests its next task
# only after the previous task was granted. Capacity that nodes offer during this gap stays unused.
_PLACEHOLDER_SECONDS = 0.5


@attrs.frozen(eq=False)
class QueuedClaimRequest:
    """A request that waits for capacity.

    `limit` is the longest that the claim may last once granted: its time limit plus its grace period, in seconds.
    `tasks` counts this request and the further tasks that its caller will request afterwards.
    """

    claim_id: str
    since: float
    limit: float = math.inf
    tasks: int = 1
    deadline: float = math.inf
    """The time at which the caller stops waiting."""


class WaiterList:
    """A FIFO list of one user's identical waiting requests. They share one entry in each node's wait queue.

    A job array requests its next task only after the previous task was granted. In between, a placeholder request keeps
    the array's place in the nodes' wait queues.
    """

    def __init__(self) -> None:
        self._waiters: list[QueuedClaimRequest] = []
        self._time_limit_counts: Counter[float] = Counter()
        self._tasks = 0
        self._cached_shortest_limit: float | None = None
        """The cached shortest time limit of the waiting requests, or None if it must be computed again."""
        self._placeholder: QueuedClaimRequest | None = None
        self.placeholder_expires_at: float = math.inf

    def __len__(self) -> int:
        return len(self._waiters)

    def __iter__(self) -> Iterator[QueuedClaimRequest]:
        return iter(self._waiters)

    @property
    def first(self) -> QueuedClaimRequest | None:
        """The oldest waiting request, or else the placeholder for a request that is expected soon, or else None."""
        return self._waiters[0] if self._waiters else self._placeholder

    @property
    def tasks(self) -> int:
        """The total number of tasks that the callers of the waiting requests still have to start."""
        return self._tasks + (0 if self._placeholder is None else self._placeholder.tasks)

    @property
    def shortest_time_limit(self) -> float:
        if self._cached_shortest_limit is None:
            self._cached_shortest_limit = min(self._time_limit_counts, default=math.inf)
        if self._placeholder is None:
            return self._cached_shortest_limit
        return min(self._cached_shortest_limit, self._placeholder.limit)

    def add(self, waiter: QueuedClaimRequest) -> None:
        insort(self._waiters, waiter, key=lambda queued: queued.since)
        self._time_limit_counts[waiter.limit] += 1
        self._tasks += waiter.tasks
        if self._cached_shortest_limit is not None:
            self._cached_shortest_limit = min(self._cached_shortest_limit, waiter.limit)
        # A placeholder keeps a job array's place in the queue until the array requests its next task. Drop the
        # placeholder if the new request appears to be that next task.
        if waiter.tasks > 1 or (self._placeholder is not None and self._placeholder.tasks == 1):
            self.expire_placeholder(math.inf)

    def remove(self, waiter: QueuedClaimRequest) -> None:
        self._waiters.remove(waiter)
        self._tasks -= waiter.tasks
        self._time_limit_counts[waiter.limit] -= 1
        if not self._time_limit_counts[waiter.limit]:
            del self._time_limit_counts[waiter.limit]
            if waiter.limit == self._cached_shortest_limit:
                self._cached_shortest_limit = None

    def keep_place_for_next_task(self, granted_waiter: QueuedClaimRequest, now: float) -> None:
        """Adds a short-lived placeholder, so that a job array keeps its place in the queue after one task was granted.

        Does nothing if that was the last task.
        """
        if granted_waiter.tasks > 1:
            self._placeholder = attrs.evolve(granted_waiter, since=now, tasks=granted_waiter.tasks - 1)
            self.placeholder_expires_at = now + _PLACEHOLDER_SECONDS

    def expire_placeholder(self, now: float) -> None:
        if now >= self.placeholder_expires_at:
            self._placeholder, self.placeholder_expires_at = None, math.inf

    def oldest_eligible_waiter(
        self, max_duration_s: float, busy: Container[QueuedClaimRequest], skip: int = 0
    ) -> QueuedClaimRequest | None:
        """Returns the oldest waiter that is not in `busy` and whose time limit is at most `max_duration_s` seconds.

        The first `skip` matching waiters are passed over, wrapping around to the oldest if there are too few.
        """
        if max_duration_s < self.shortest_time_limit:
            return None
        fitting = (waiter for waiter in self._waiters if waiter.limit <= max_duration_s and waiter not in busy)
        eligible = list(islice(fitting, skip + 1))
        return eligible[skip % len(eligible)] if eligible else None
