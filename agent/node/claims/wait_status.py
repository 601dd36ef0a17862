"""Tells a waiting request, from a `QueuePlan`, what it can get now, or how long and why it waits. It does no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import reduce
from itertools import groupby

from ....capabilities.support.phrases import join_truncated
from ....placement.resources.fit import Shortage, allocate_copies, try_allocate
from ....placement.resources.fit_texts import shortage_text
from ....placement.resources.stock import Stock
from .accounting import claimed_resource_names
from .claim import Claim, ClaimRequest
from .eviction import EvictionCandidate, EvictionSet, describe_wait_for_idle_workers
from .forecast import (
    ResourcesAtTime,
    claim_to_allocation,
    predict_claim_end,
    release_allocation,
)
from .held_back import QueuePosition
from .queue_messages import EvictionCost, ForecastStart, TicketStatus
from .queue_plan import QueuePlan
from .queue_ticket import QueueTicket

# The maximum number of workers or jobs to list by name in a message that explains why a request is waiting.
_MAX_BLOCKERS_NAMED = 4
_KEPT_FOR_OLDER_WAITER = "what is free is kept for an older waiter"
_RESERVED_FOR_WAITER_AHEAD = "what is free is reserved for a waiter ahead"


def ticket_status(plan: QueuePlan, ticket: QueueTicket, now: float) -> TicketStatus:
    """Returns the response to a waiting agent: what its queue entry can get now, or how long and why it waits.

    It also works for an entry that was not admitted because the queue was full.
    """
    position = plan.position(ticket)
    fitting = plan.claims_that_fit(ticket, position)
    fitting_count = len(fitting.copies)
    claim_starts = plan.forecast.starts_to_report(ticket, position)
    starts = _count_claims_by_start_time(claim_starts, now)

    # If the request must wait, explain why. Prefer a message that names the work that could be evicted for it.
    eviction_set = plan.forecast.work_to_evict(ticket, position)
    eviction_reason = reason = no_eviction = ""
    if fitting_count != ticket.size:
        eviction_reason = _explain_wait_for_eviction(plan, ticket, eviction_set)
        reason = eviction_reason or _explain_why_waiting(plan, ticket, fitting_count)
        no_eviction = "" if eviction_reason else plan.forecast.explain_guarantee(ticket, position)

    fits_after_eviction = eviction_set is not None
    return TicketStatus(
        grantable=plan.grantable[ticket] if plan.has_entry(ticket) else fitting_count,
        within=max(0.0, fitting.until - now),
        starts=starts,
        ahead=position.ahead,
        reason=reason,
        blocker=plan.blocker_kind(ticket),
        latest=max(0.0, plan.forecast.start_by_time_limits(ticket) - now),
        is_swap=fits_after_eviction,
        unused_s=0.0 if eviction_set is None else eviction_set.seconds_since_last_use(now),
        may_evict=bool(eviction_reason),
        behind=_describe_blocking_jobs(plan, ticket, position),
        cost=EvictionCost() if eviction_set is None else eviction_set.cost,
        no_eviction=no_eviction,
    )


def _explain_wait_for_eviction(plan: QueuePlan, ticket: QueueTicket, eviction_set: EvictionSet | None) -> str:
    """Returns a message that names the work for whose eviction a request is waiting, or "" if there is none."""
    if eviction_set is not None and eviction_set.candidates:
        return eviction_set.message_naming_awaited_work
    # No worker can be evicted for this request yet. But a job may evict a worker that has been idle for long
    # enough, so look for workers that could become evictable in that way.
    position = plan.position(ticket)
    later_set = plan.forecast.work_to_evict(ticket, position, as_worker=True)
    return describe_wait_for_idle_workers(later_set) if later_set is not None and later_set.candidates else ""


def _describe_blocking_jobs(plan: QueuePlan, ticket: QueueTicket, position: QueuePosition) -> str:
    """Returns a text that names the jobs that keep an on-demand server from starting, such as "job 17 of alice".

    Such a server can evict other on-demand servers, but must wait for jobs to end. Returns "" if `ticket` is
    another kind of request, or if the request would not fit even after the jobs had ended.
    """
    is_on_demand_worker = bool(ticket.request.idle_limit_s)
    if not is_on_demand_worker:
        return ""

    # The search for workers to evict also answers the question of which jobs must end. So wrap each job as an
    # `EvictionCandidate`. No job is actually evicted.
    evictable = [copy for candidate in plan.forecast.eviction_candidates(ticket, position) for copy in candidate.copies]
    evictable_fences = {copy.fence for copy in evictable}
    job_claims = (claim for claim in plan.forecast.claims_expected_to_end() if claim.fence not in evictable_fences)
    jobs = [_wrap_job_as_eviction_candidate(plan, claim) for claim in job_claims]

    # Assume that all evictable work has stopped, and find the jobs that would still be in the way.
    freed_by_evictions = (copy.amounts for copy in evictable)
    free_resources = reduce(release_allocation, freed_by_evictions, position.free_resources_until(math.inf))
    blocking = EvictionSet.choose(free_resources, jobs, lambda stock: plan.resources.fits(stock, ticket.request, 1))
    if blocking is None:
        return ""
    descriptions = [job.text for job in blocking.candidates[:_MAX_BLOCKERS_NAMED]]
    return join_truncated(descriptions, len(blocking.candidates))


def _wrap_job_as_eviction_candidate(plan: QueuePlan, claim: Claim) -> EvictionCandidate:
    end = predict_claim_end(claim, plan.resources.devices, plan.now)
    return EvictionCandidate(end.at, plan.now, end.amounts, claim.work_and_user, is_evictable=False)


def _explain_why_waiting(plan: QueuePlan, ticket: QueueTicket, fitting_count: int) -> str:
    """Returns a message that tells the user why a request must wait, when only `fitting_count` of its claims fit.

    Either the node lacks free resources, or the free resources are reserved for other requests.
    """
    demand, binding = plan.resources.resolve_demand(ticket.request)
    needed_count = max(fitting_count + 1, ticket.summary.reserves)
    # Check whether the request would fit if nobody else were waiting. If not, the node really lacks resources, and
    # the message says which.
    allocated_count, remaining = allocate_copies(plan.resources.free_stock, demand, binding, needed_count)
    if allocated_count < needed_count:
        outcome = try_allocate(remaining, demand, binding)
        if isinstance(outcome, Shortage):
            return _describe_workers_blocking_request(plan, ticket.request, needed_count) or shortage_text(outcome)
    return explain_reserved_for_others(plan, ticket.request, ticket, needed_count)


def _describe_workers_blocking_request(plan: QueuePlan, request: ClaimRequest, claim_count: int) -> str:
    """Returns a message that names the permanent workers that block a request, or "" if there are none.

    A permanent worker is a server that has no time limit and is restarted whenever it exits. The user needs to know
    about such workers, because waiting will not free their resources. The request needs `claim_count` identical
    claims.
    """
    permanent_workers = plan.forecast.permanent_workers()
    if not permanent_workers:
        return ""

    # Do not blame the workers if the request would not even fit on an idle node.
    idle_node = plan.resources.free_stock.when_idle()
    if not plan.resources.fits(idle_node, request, claim_count):
        return ""

    # Simulate a node that runs only the permanent workers, and find out which resources the request would still
    # lack.
    worker_allocations = (claim_to_allocation(claim, plan.resources.devices) for claim in permanent_workers)
    free_beside_workers = reduce(Stock.with_allocation, worker_allocations, idle_node)
    demand, binding = plan.resources.resolve_demand(request)
    _, remaining = allocate_copies(free_beside_workers, demand, binding, claim_count - 1)
    outcome = try_allocate(remaining, demand, binding)
    if not isinstance(outcome, Shortage):
        return ""

    # Name the workers that hold any of the missing resources.
    missing_resources = set(outcome.pools)
    names = [
        _describe_worker(claim)
        for claim in permanent_workers
        if missing_resources.intersection(claimed_resource_names(claim))
    ]
    if len(names) > _MAX_BLOCKERS_NAMED:
        names[_MAX_BLOCKERS_NAMED:] = [f"{len(names) - _MAX_BLOCKERS_NAMED} more"]
    return f"blocked by supervised workers without a time limit: {', '.join(names)}" if names else ""


def explain_reserved_for_others(
    plan: QueuePlan, request: ClaimRequest, ticket: QueueTicket | None, claim_count: int
) -> str:
    """Returns a message that tells the user why a request must wait although enough resources are free.

    The resources are reserved either for the restart of a worker, or for a request ahead in the wait queue.
    `ticket` is the request's own queue entry, if it has one, and `claim_count` is the number of claims that it
    needs.
    """
    restarting_worker = plan.resources.restarting_worker_blocking(request, claim_count)
    if restarting_worker is not None:
        worker = _describe_worker(restarting_worker)
        return f"what is free is kept some seconds for the replacement of the worker {worker}"

    # A request ahead in the queue is the cause. Name the first such request that has a reservation or an offer.
    position = plan.position_of_newcomer(request) if ticket is None else plan.position(ticket)
    blocker = next(position.entries_with_offer_or_reservation(), None)
    message = _KEPT_FOR_OLDER_WAITER if ticket is None else _RESERVED_FOR_WAITER_AHEAD
    if blocker is None:
        return message
    multiplier = f"{blocker.size} x " if blocker.size > 1 else ""
    user = blocker.request.user or blocker.request.uid
    return f"{message}: {user} waits for {multiplier}{blocker.request.demand}"


def _count_claims_by_start_time(claim_starts: Iterable[ResourcesAtTime], now: float) -> tuple[ForecastStart, ...]:
    """Summarises the forecast starts of a request's claims, as in "2 claims fit in 60 s, and 4 claims in 300 s"."""
    starts: list[ForecastStart] = []
    claims_so_far = 0
    for (start_at, is_certain), simultaneous in groupby(claim_starts, lambda start: (start.at, start.is_certain)):
        claims_so_far += len(list(simultaneous))
        starts.append(ForecastStart(max(0.0, start_at - now), claims_so_far, is_certain))
    return tuple(starts)


def _describe_worker(claim: Claim) -> str:
    return f"{claim.worker} of {claim.user or claim.uid} ({claim.demand})"
