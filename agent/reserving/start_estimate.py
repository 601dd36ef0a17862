"""`StartEstimate`: an estimate of when a waiting request will start, as a number and as text. No I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from ...capabilities.support.phrases import format_duration
from .backfill_reservation import Layout
from .node_ticket import NodeTicket


class StartEstimate(NamedTuple):
    """An estimate of when a waiting request will start.

    `ahead` is the number of requests ahead of this request in the queue. `free_in` is the seconds until the time limits
    of running jobs will have freed enough capacity, or infinity if the jobs have no time limits.
    """

    ahead: int
    free_in: float
    hint: str = ""
    """Advice for the user on how the request could start sooner."""
    is_swap: bool = False
    """True if the request is blocked only by workers that were started on demand, which their node may evict."""
    eviction: str = ""
    """The node's message about the workers that it will evict for this request, if no other capacity frees up."""
    behind: str = ""
    """Text that names the jobs that block this request, and the node on which they run.

    It is set only if the request is for a worker that is started on demand.
    """

    @classmethod
    def from_tickets(cls, tickets: Sequence[NodeTicket], layout: Layout, now: float) -> StartEstimate | None:
        """Returns the estimated start of the oldest request in a group of identical waiting requests.

        `tickets` are the group's entries in the nodes' wait queues. `layout` maps each node id to the number of claims
        that the group has reserved on that node. Returns None if the nodes' answers allow no estimate.
        """
        heard = {
            ticket.node_id: cls(ticket.status.ahead, max(0.0, ticket.latest_start - now))
            for ticket in tickets
            # Ignore a node that offers capacity but then refuses the claim, for example because its disk is full. The
            # reason for that refusal is more useful to the user than an estimate.
            if ticket.status.starts and not (ticket.is_before_0_3 or ticket.refusal_count)
        }
        evicting = next((ticket.status for ticket in tickets if ticket.status.may_evict), None)
        if not (layout and heard):
            # No start time can be estimated. A node may still be about to evict a worker to make room for this request,
            # because the nodes' forecasts do not cover evictions. If so, report the eviction without a time.
            return None if evicting is None else cls(evicting.ahead, math.inf, eviction=evicting.reason)
        if sum(layout.values()) > 1:
            # The request is for a group of claims, so it can start only when every node reserved for it has room.
            reserved = [heard[node_id] for node_id in layout if node_id in heard]
            is_known = len(reserved) == len(layout)
            return cls(max(it.ahead for it in reserved), max(it.free_in for it in reserved)) if is_known else None
        if swaps := [ticket for ticket in tickets if ticket.status.is_swap and ticket.node_id in heard]:
            first = min(swaps, key=lambda ticket: (ticket.status.ahead, ticket.node_id not in layout)).status
            return cls(first.ahead, math.inf, is_swap=True, eviction=first.reason if first.may_evict else "")
        # Use the best estimate among all nodes, because the request takes the first node that has free capacity. That
        # may not be the node on which the request has reserved capacity (the node in `layout`).
        reserved_first = sorted(tickets, key=lambda ticket: ticket.node_id not in layout)
        jobs = (
            f"{ticket.status.behind} on {ticket.part.node.name}" for ticket in reserved_first if ticket.status.behind
        )
        return min(heard.values())._replace(eviction=evicting.reason if evicting else "", behind=next(jobs, ""))

    @property
    def starts_within_s(self) -> float | None:
        """The maximum number of seconds until the request starts, or None if no maximum is known.

        No maximum is known while other requests are ahead in the queue, because it is unknown how many tasks they will
        run before this request is served.
        """
        return None if self.ahead or self.free_in == math.inf else round(self.free_in, 1)

    def __str__(self) -> str:
        return f"{self._start_text()}; {self.hint}" if self.hint else self._start_text()

    def _start_text(self) -> str:
        position = f"{self.ahead} ahead" if self.ahead else "next"
        if self.is_swap:
            return f"{position}; {self.eviction or 'waits for on-demand workers to stop'}"
        if self.free_in == math.inf:
            return f"{position}; {self.eviction or 'the running jobs have no limit'}"
        step = 1 if self.free_in < 60 else 60
        return (
            position if self.ahead else f"next, within {format_duration(step * max(1, math.ceil(self.free_in / step)))}"
        )


def estimate_fields(estimate: StartEstimate | None) -> dict[str, Any]:
    """Returns the fields that describe the estimate in a listing of waiting requests."""
    if estimate is None:
        return {"starts_within_s": None, "prospect": None, "evicts": False}
    fields = {"starts_within_s": estimate.starts_within_s, "prospect": str(estimate), "evicts": estimate.is_swap}
    if estimate.behind:
        fields["behind"] = estimate.behind
    return fields
