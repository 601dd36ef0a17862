"""Predicts when a request in a node's wait queue could start, and which work would have to be evicted for it.

It does no I/O. The module `forecast` predicts the ends of the running claims. This module adds the requests ahead in
the queue, and the work that is restarted or evicted.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from functools import cached_property, partial
from itertools import islice

from ....placement.resources.fit import try_allocate
from ....placement.resources.stock import Allocation, Stock
from .accounting import ResourceAccounting
from .claim import Claim
from .eviction import EvictionCandidate, EvictionSet
from .forecast import (
    ClaimEndPredictor,
    ResourcesAtTime,
    forecast_grants,
    free_resources_ignoring_unclaimed_use,
    predict_claim_end,
)
from .held_back import QueuePosition, QueueResources
from .preemption import Preemption
from .queue_ticket import QueueTicket
from .services import ServiceTracker

# Seconds for which a backfill reservation survives when processes without a claim take the GPU memory that it needs.
#
# Such use is often brief: a job that has just ended may not have freed its memory yet. If the use lasts longer, the
# reservation is dropped, so that the node's other resources do not sit idle.
_IGNORE_UNCLAIMED_USE_SECONDS = 30.0
# The run time that is assumed for a job that is about to start. A shorter time limit overrides it.
ASSUMED_RUN_SECONDS = 3600.0


class StartForecast:
    """Predicts, as of the time `now`, when and on which resources a waiting request could start."""

    def __init__(  # noqa: PLR0913, PLR0917 - a forecast needs the whole state of its node
        self,
        resources: QueueResources,
        accounting: ResourceAccounting,
        end_predictor: ClaimEndPredictor,
        services: ServiceTracker,
        preemption: Preemption,
        now: float,
    ) -> None:
        self._resources = resources
        self._accounting = accounting
        self._end_predictor = end_predictor
        self._services = services
        self._preemption = preemption
        self._now = now

    def starts_to_reserve(self, ticket: QueueTicket, position: QueuePosition) -> list[ResourcesAtTime]:
        """Returns the earliest expected start of each claim for which `ticket` wants a backfill reservation."""
        return self._forecast_starts(ticket, position, ticket.summary.reserves, self._expected_claim_end_times)

    def starts_to_report(self, ticket: QueueTicket, position: QueuePosition) -> list[ResourcesAtTime]:
        """Returns a pessimistic start for each claim of `ticket`, by which the waiting agent compares nodes."""
        return self._forecast_starts(ticket, position, ticket.size, self._pessimistic_claim_end_times)

    def claims_expected_to_end(self) -> Iterator[Claim]:
        return filter(self._is_expected_to_end, self._end_predictor.claims.values())

    def permanent_workers(self) -> list[Claim]:
        """Returns the claims of the workers that have no time limit, and are restarted whenever they exit."""
        return list(filter(self._services.is_permanent_worker, self._claims_including_ended_workers))

    def _forecast_starts(
        self,
        ticket: QueueTicket,
        position: QueuePosition,
        max_claims: int,
        get_claim_ends: Callable[[Container[int | None]], Iterable[ResourcesAtTime]],
    ) -> list[ResourcesAtTime]:
        """Forecasts when a waiting request's claims could start, as the running and queued work ahead of it ends.

        Returns the start time and the resources of each claim, for up to `max_claims` claims. `get_claim_ends` returns
        the assumed end times of the running claims, earliest first, except for those with the given fences.
        """
        demand, binding = self._resources.resolve_demand(ticket.request)
        free_now = position.free_resources_until(math.inf)
        candidates = self.eviction_candidates(ticket, position)
        other_ends = self._ends_of_queued_and_evictable_work(position, candidates)
        evictable_fences = {copy.fence for candidate in candidates for copy in candidate.copies}

        def forecast_from(free_resources: Stock) -> list[ResourcesAtTime]:
            all_ends = heapq.merge(get_claim_ends(evictable_fences), other_ends)
            return list(islice(forecast_grants(free_resources, all_ends, demand, binding, self._now), max_claims))

        # Suppose that the request was expected to fit, until a process without a claim suddenly took GPU memory. Such
        # use is often brief. So ignore it for a while after the last forecast in which the request fitted.
        starts = forecast_from(free_now)
        needed_claims = ticket.summary.reserves or 1
        if len(starts) >= needed_claims:
            ticket.ignores_unclaimed_until = self._now + _IGNORE_UNCLAIMED_USE_SECONDS
        elif ticket.ignores_unclaimed_until > self._now:
            return forecast_from(free_resources_ignoring_unclaimed_use(free_now))
        return starts

    def _ends_of_queued_and_evictable_work(
        self, position: QueuePosition, candidates: Sequence[EvictionCandidate]
    ) -> list[ResourcesAtTime]:
        """Forecasts when resources will be freed by the requests ahead of `position` in the queue, and by evictions.

        The caller merges the result with the ends of the running claims, to estimate when a request can start.
        """
        # Begin with the requests ahead that may start right now, and add the work that could be evicted.
        ends = [end for _, end in position.turns]
        ends += [release for candidate in candidates for release in candidate.expected_releases]
        # Pretend that a job with a backfill reservation ends as soon as it starts. Several large requests then all
        # choose the node that empties first, instead of each draining a different node.
        #
        # Do not pretend this for a prioritised worker, which is a server and runs for a long time.
        # Nor for a request that is about to start by an eviction: others would wait here instead of evicting elsewhere.
        for reservation in position.reservations:
            if reservation.ticket.has_worker_priority:
                continue
            run_s = min(reservation.ticket.summary.limit, ASSUMED_RUN_SECONDS) if reservation.evicts_jobs else 0.0
            ends += [
                ResourcesAtTime(reservation.start + run_s, reservation.is_certain, allocation)
                for allocation in reservation.copies
            ]
        ends.sort()
        return ends

    def starts_after_eviction(
        self, ticket: QueueTicket, position: QueuePosition, eviction_set: EvictionSet
    ) -> list[ResourcesAtTime]:
        """Returns when, and on which resources, a waiting request could start once the given work is evicted.

        The forecast ignores the ends of all other claims. So the request reserves the GPUs of the evicted work, even
        if another GPU would be free sooner.
        """
        releases = sorted(release for candidate in eviction_set.candidates for release in candidate.expected_releases)
        free_resources = position.free_resources_until(math.inf)
        demand, binding = self._resources.resolve_demand(ticket.request)
        grants = forecast_grants(free_resources, releases, demand, binding, self._now)
        return list(islice(grants, ticket.summary.reserves))

    def start_by_time_limits(self, ticket: QueueTicket) -> float:
        """Returns the time at which a waiting request will fit if all running claims last until their time limits.

        Returns infinity if the claims that have a time limit do not free enough resources.
        """
        claim_count = ticket.summary.reserves or 1
        certain_ends = (end for end in self._expected_claim_end_times() if end.is_certain)
        demand, binding = self._resources.resolve_demand(ticket.request)
        grants = forecast_grants(self._resources.front_of_queue.stock, certain_ends, demand, binding, self._now)
        starts = list(islice(grants, claim_count))
        return starts[-1].at if len(starts) == claim_count else math.inf

    def eviction_candidates(
        self, ticket: QueueTicket, position: QueuePosition, *, as_worker: bool = False
    ) -> list[EvictionCandidate]:
        """Returns the work that will stop, or could be evicted, to free resources for a waiting request.

        A request that starts a worker may evict any on-demand worker, whereas a job may evict only idle or broken
        workers. If `as_worker` is set, the request is treated as if it started a worker.
        """
        workers = self._evictable_workers(ticket, position, for_worker=as_worker or bool(ticket.request.worker))
        jobs = self._preemption.candidates(ticket, self._now, partial(self._stays_within_guarantee, ticket, position))
        if not jobs:
            return workers
        # A worker that is slow to stop is still no reason to evict a job as well.
        return jobs + [
            worker._replace(free_at=self._now) if worker.claim is None and worker.is_evictable else worker
            for worker in workers
        ]

    def explain_guarantee(self, ticket: QueueTicket, position: QueuePosition) -> str:
        """Returns why the guarantee makes no room for a request, or "" if it does not concern the request."""
        if not (self._accounting.settings.guaranteed_gpus and ticket.request.demand.gpu_count):
            return ""
        return self._preemption.explain_guarantee(is_within=self._stays_within_guarantee(ticket, position))

    def _stays_within_guarantee(self, ticket: QueueTicket, position: QueuePosition) -> bool:
        """Returns True if a request is for GPUs, and its user would hold at most the guaranteed number with them."""
        demand, binding = self._resources.resolve_demand(ticket.request)
        wanted = try_allocate(self._resources.free_stock.when_idle(), demand, binding)
        if not isinstance(wanted, Allocation) or not wanted.gpus:
            return False
        # Count what the user's requests ahead in the queue are about to get.
        allocations = [wanted] * ticket.size
        allocations += [offer.amounts for other, offer in position.turns if other.user == ticket.user]
        for reservation in position.reservations:
            if reservation.evicts_jobs and reservation.ticket.user == ticket.user:
                allocations += reservation.copies
        wanted_milli = sum(amounts.gpu_milli * len(amounts.gpus + amounts.spare_gpus) for amounts in allocations)
        return self._preemption.is_within_guarantee(ticket, wanted_milli)

    def _evictable_workers(
        self, ticket: QueueTicket, position: QueuePosition, *, for_worker: bool
    ) -> list[EvictionCandidate]:
        candidates = self._services.on_demand.eviction_candidates(self._accounting, self._now, for_worker=for_worker)
        if ticket.request.preemptible:  # It evicts nobody, but can count on the workers that are stopping.
            return [candidate for candidate in candidates if candidate.claim is None]
        if not for_worker:
            return candidates

        # Workers that are still waiting ahead in the queue can be evicted too, once they have started. Add those that
        # are on demand and have a reservation.
        for reservation in position.reservations:
            request = reservation.ticket.request
            is_on_demand_worker = bool(request.idle_limit_s)
            if is_on_demand_worker:
                candidates += [
                    EvictionCandidate.for_queued_worker(request, reservation.start, allocation)
                    for allocation in reservation.copies
                ]
        return candidates

    def work_to_evict(
        self, ticket: QueueTicket, position: QueuePosition, *, as_worker: bool = False
    ) -> EvictionSet | None:
        """Returns what to evict so that a waiting request fits; None if evicting cannot help.

        If `as_worker` is set, the request is treated as if it started a worker, and may evict workers that are in use.
        """
        candidates = self.eviction_candidates(ticket, position, as_worker=as_worker)
        if not candidates:
            return None
        claim_count = ticket.summary.reserves or 1
        return EvictionSet.choose(
            position.free_resources_until(math.inf),
            candidates,
            lambda stock: self._resources.fits(stock, ticket.request, claim_count),
        )

    @cached_property
    def _claims_including_ended_workers(self) -> list[Claim]:
        """The active claims, plus the claims of workers that have just exited and are about to be restarted.

        A restarted worker gets its old resources back. So the scheduler treats the worker as still running, and a crash
        does not change any backfill reservation.
        """
        return [
            *self._end_predictor.claims.values(),
            *(vacancy.claim for vacancy in self._resources.kept_by_ended_worker),
        ]

    def _is_expected_to_end(self, claim: Claim) -> bool:
        """Returns True if the backfill scheduler may assume that a claim will end and free its resources.

        The exceptions are two kinds of servers: a worker that scales to zero on demand, and a worker that is always
        restarted and has no time limit.
        """
        return not (claim.idle_limit_s or self._services.is_permanent_worker(claim))

    def _expected_claim_end_times(self, skipped_fences: Container[int | None] = ()) -> Iterator[ResourcesAtTime]:
        """Yields when each claim is expected to end, earliest first.

        The ends are computed lazily, because most forecasts need only the first few.
        """
        devices = self._resources.devices
        kept_claims = filter(
            self._is_expected_to_end, (ended_worker.claim for ended_worker in self._resources.kept_by_ended_worker)
        )
        kept_ends = sorted(predict_claim_end(claim, devices, self._now) for claim in kept_claims)

        def is_included(claim: Claim) -> bool:
            return claim.fence not in skipped_fences and self._is_expected_to_end(claim)

        return heapq.merge(self._end_predictor.expected_ends(is_included, devices, self._now), kept_ends)

    def _pessimistic_claim_end_times(self, skipped_fences: Container[int | None]) -> Iterator[ResourcesAtTime]:
        return (end for end, fence in self._pessimistic_ends_and_fences if fence not in skipped_fences)

    @cached_property
    def _pessimistic_ends_and_fences(self) -> list[tuple[ResourcesAtTime, int]]:
        """Pessimistic end times of the running claims, from which waiting agents learn which node will be free first.

        If Alice's previous job ran for an hour, her jobs without a time limit are assumed to run for at least an hour.

        Backfill reservations do not use these times. A reservation that starts too late would let backfilled jobs delay
        the waiting request.
        """
        ending_claims = filter(self._is_expected_to_end, self._claims_including_ended_workers)
        devices, previous_duration_of = self._resources.devices, self._end_predictor.duration_of_users_previous_claim
        return sorted(
            (predict_claim_end(claim, devices, self._now, previous_duration_of(claim)), claim.fence)
            for claim in ending_claims
        )
