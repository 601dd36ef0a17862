"""`WaiterList`: identical requests that queue together, oldest first, and the totals reported to nodes. No I/O."""

from __future__ import annotations

import math
from bisect import insort
from collections import Counter
from collections.abc import Container, Iterator
from itertools import islice

import attrs

# When a request is granted and its caller has more tasks to request, the caller's place in the wait queue is kept for
# this many seconds. Capacity that nodes offer during that time stays unused.
_GAP_SECONDS = 0.5


@attrs.frozen(eq=False)
class Waiter:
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
    """Identical requests that wait together, sharing one entry in each node's wait queue.

    A caller with many tasks, such as a job queue, sends its next request only after the previous one was granted. In
    between, a placeholder request (`_expected`) keeps that caller's place in the nodes' wait queues.
    """

    def __init__(self) -> None:
        self._waiters: list[Waiter] = []
        self._limits: Counter[float] = Counter()
        self._tasks = 0
        self._shortest: float | None = None
        self._expected: Waiter | None = None
        self.placeholder_expires_at: float = math.inf

    def __len__(self) -> int:
        return len(self._waiters)

    def __iter__(self) -> Iterator[Waiter]:
        return iter(self._waiters)

    @property
    def first(self) -> Waiter | None:
        """The oldest waiting request, or else the placeholder for a request that is expected soon, or else None."""
        return self._waiters[0] if self._waiters else self._expected

    @property
    def tasks(self) -> int:
        return self._tasks + (0 if self._expected is None else self._expected.tasks)

    @property
    def shortest_time_limit(self) -> float:
        if self._shortest is None:
            self._shortest = min(self._limits, default=math.inf)
        return self._shortest if self._expected is None else min(self._shortest, self._expected.limit)

    def add(self, waiter: Waiter) -> None:
        insort(self._waiters, waiter, key=lambda each: each.since)
        self._limits[waiter.limit] += 1
        self._tasks += waiter.tasks
        self._shortest = None if self._shortest is None else min(self._shortest, waiter.limit)
        if waiter.tasks > 1 or (self._expected is not None and self._expected.tasks == 1):
            self.expire_placeholder(math.inf)

    def remove(self, waiter: Waiter) -> None:
        self._waiters.remove(waiter)
        self._tasks -= waiter.tasks
        self._limits[waiter.limit] -= 1
        if not self._limits[waiter.limit]:
            del self._limits[waiter.limit]
            self._shortest = None if waiter.limit == self._shortest else self._shortest

    def keep_place_for_next_task(self, served: Waiter, now: float) -> None:
        if served.tasks > 1:
            self._expected = attrs.evolve(served, since=now, tasks=served.tasks - 1)
            self.placeholder_expires_at = now + _GAP_SECONDS

    def expire_placeholder(self, now: float) -> None:
        if now >= self.placeholder_expires_at:
            self._expected, self.placeholder_expires_at = None, math.inf

    def oldest_eligible(self, max_duration_s: float, busy: Container[Waiter], skip: int = 0) -> Waiter | None:
        """Returns the oldest waiter that is not in `busy` and whose time limit is at most `max_duration_s` seconds.

        `skip`: the number of such waiters to pass over, wrapping around if there are fewer.
        """
        if max_duration_s < self.shortest_time_limit:
            return None
        fitting = (waiter for waiter in self._waiters if waiter.limit <= max_duration_s and waiter not in busy)
        found = list(islice(fitting, skip + 1))
        return found[skip % len(found)] if found else None
