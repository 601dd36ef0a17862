"""Defines a *ticket*: an entry in a node's wait queue, as the node that owns the resources sees it."""

from __future__ import annotations

import math

import attrs

from .claim import ClaimRequest
from .queue_messages import WaitGroupSummary


@attrs.define(kw_only=True, eq=False)
class QueueTicket:
    """An entry in this node's wait queue. It stands for all identical requests that are waiting at one agent.

    `user` identifies the user for fair-share scheduling. `since` is the time at which the oldest request began to wait.
    """

    request: ClaimRequest
    summary: WaitGroupSummary
    user: str
    since: float
    others_start: float = 0.0
    expires_at: float = math.inf
    ignores_unclaimed_until: float = -math.inf
    """Until this time, the request keeps its backfill reservation even if processes without a claim take the memory."""
    ready_to_evict_since: float = math.inf
    """Since when the oldest request has held a backfill reservation here, and could start on its other nodes."""
    has_worker_priority: bool = False
    """True if this request starts a worker (a long-running server), and is therefore served before all batch jobs.

    Suppose that an idle model server is evicted so that another model can start. Without this priority, a waiting job
    would take the freed GPU. The flag is set only where an on-demand (evictable) worker runs or waits.
    """

    @property
    def waiters(self) -> int:
        return self.summary.waiters

    @property
    def tasks(self) -> int:
        return self.summary.tasks

    @property
    def size(self) -> int:
        return self.summary.size

    @property
    def is_gang_request(self) -> bool:
        """True if this wait queue entry is a gang request: several identical claims that must start together.

        The claims may be on several nodes, and only the requesting agent knows when all those nodes are ready. So this
        node sets no timeout within which the agent must claim free resources.
        """
        return self.size > 1
