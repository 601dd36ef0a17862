"""Decides which waiting requests may claim a node's resources now, and what is reserved for the other requests.

A *ticket* is an entry in the node's wait queue. It may ask for several identical claims, called *copies*. A *stock* is
a set of free resources.

The plan visits the tickets in fair-share order. If a ticket's request fits the free resources, the ticket gets a
*turn*, which is an offer: the agent that sent the ticket may claim now. If the request does not fit, later tickets may
overtake it, unless the ticket asks this node for a reservation. The node then reserves the resources that the ticket
would get at its earliest start. Later tickets may use reserved resources only if their time limit ends before that
start (EASY backfill).

Supervised workers add two rules (see `services`). First, the resources of a worker that has just ended are kept for its
replacement. Such an ended worker is called a *vacancy*. Second, a worker without a time limit is assumed never to end,
so no reservation is made for a ticket that needs this worker's resources.

An on-demand worker is stopped when its resources are needed for a reservation (see `eviction`).

This module does no I/O. The module `wait_queue` makes a new plan after each change.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, reduce
from itertools import groupby, islice
from typing import NamedTuple

import attrs

from ....capabilities.support.phrases import join_truncated
from ....placement.resources.binding import Binding
from ....placement.resources.demand import GPUS, MILLI_PER_UNIT, Demand
from ....placement.resources.fit import Shortage, allocate_copies, try_allocate
from ....placement.resources.fit_texts import shortage_text
from ....placement.resources.stock import Allocation, Stock
from .accounting import ResourceAccounting, claimed_pools
from .claim import Claim, ClaimRequest
from .eviction import EvictionCandidate, EvictionSet, idle_wait_reason
from .forecast import (
    ClaimEndPredictor,
    TimedAllocation,
    add_kept_resources,
    allocation_of,
    expected_end,
    forecast_grants,
    ignoring_unclaimed_use,
    release_allocation,
)
from .ledger import demand_and_binding
from .queue_messages import MAX_TURNS, BlockerKind, ForecastStart, TicketStatus, WaitGroupSummary
from .services import ServiceTracker, WorkerVacancy

# The maximum number of waiting requests for which one node reserves resources. Each reservation is costly, because it
# needs a forecast of when resources become free. The limit cannot starve a request, because the request gets a
# reservation once it is first in the queue.
_MAX_RESERVATIONS = 16
# Seconds for which a waiting request keeps its reservation while processes without a claim occupy the GPU memory that
# it needs. Such use is often brief, because the memory of a job that has just ended also looks unclaimed. After this
# time the reservation is dropped, because it would only keep the node's other resources idle.
_IGNORE_UNCLAIMED_USE_SECONDS = 30.0
# The run time that forecasts assume for work that is about to be granted, unless the work has a shorter time limit.
_ASSUMED_RUN_SECONDS = 3600.0
# The maximum number of workers or jobs to list by name in a message that explains why a request is waiting.
_MAX_BLOCKERS_NAMED = 4
# Do not reword the following message, because waiting agents that run shoal 0.2 recognise it by its text.
_KEPT_FOR_OLDER_WAITER = "what is free is kept for an older waiter"
_RESERVED_FOR_WAITER_AHEAD = "what is free is reserved for a waiter ahead"


@attrs.define(kw_only=True, eq=False)
class QueueTicket:
    """An entry in this node's wait queue. It represents all callers on one node that wait for the same resources.

    `user` identifies the user for fair-share scheduling. `since` is the time at which the oldest caller began to wait.

    `is_before_0_3` is True if the entry comes from an agent that runs shoal 0.2. Such an entry represents a single
    caller, and its `size` counts only the claims that the caller wants on this node.
    """

    request: ClaimRequest
    summary: WaitGroupSummary
    user: str
    since: float
    is_before_0_3: bool = False
    others_start: float = 0.0
    expires_at: float = math.inf
    ignores_unclaimed_until: float = -math.inf
    """Until this time, resources stay reserved for this request even if processes without a claim are using them."""
    has_worker_priority: bool = False
    """True if this wait queue entry is for a worker, and is ranked before the entries of jobs.

    Workers get this priority on nodes where on-demand workers run or wait. On such a node, an on-demand worker can be
    evicted for a waiting worker. If a job were ranked first, the job would take the freed resources instead.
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
    def is_group(self) -> bool:
        """True if this wait queue entry is for several identical claims that must start together (gang scheduling).

        The claims may be on several nodes, and only the requesting agent knows when all those nodes are ready. So this
        node may reserve resources for the entry, but never requires the agent to claim them by a deadline.
        """
        return self.size > 1 and not self.is_before_0_3


class _Reservation(NamedTuple):
    """The resources that are held back for a waiting request, and the time at which its work can start."""

    ticket: QueueTicket
    start: float
    is_certain: bool
    copies: tuple[Allocation, ...]


class QueuePosition(NamedTuple):
    """A position in the wait queue, with the resources that go to the queue entries ahead of that position.

    - `ahead` is the number of entries ahead.
    - `turns` holds the resources that are offered to those entries now.
    - `reservations` holds the resources that are held back so that those entries can start later.
    - `stock` holds the resources that remain free after the offers. Reservations are not subtracted.
    """

    stock: Stock
    ahead: int = 0
    turns: tuple[tuple[QueueTicket, TimedAllocation], ...] = ()
    reservations: tuple[_Reservation, ...] = ()

    def stock_until(self, end: float) -> Stock:
        """Returns the free resources for work that ends by the time `end`.

        A reservation that starts before `end` would overlap with the work, so its resources do not count as free.
        """
        reserved = (
            allocation
            for reservation in self.reservations
            if reservation.start < end
            for allocation in reservation.copies
        )
        return reduce(Stock.with_allocation, reserved, self.stock)


class _FittingAllocations(NamedTuple):
    """The resources for each requested claim that fits now. The work must finish with them by the time `until`."""

    copies: Sequence[Allocation] = ()
    until: float = math.inf


TicketSortKey = Callable[[QueueTicket, int], tuple[float, ...]]
"""A function that returns the sort key of a wait queue entry.

The second argument is the amount of resources that has already been offered to the entry's user. For fair-share
ordering, that amount counts as if the user already held it.
"""


class QueuePlan:
    """Decides which entries of a node's wait queue may claim resources now, and which entries get a reservation.

    An entry may ask for several identical claims. `grantable` maps each entry to the number of claims that the node
    would grant it now.
    """

    def __init__(  # noqa: PLR0913, PLR0917 - the queue, and the state of its node
        self,
        tickets: Sequence[QueueTicket],
        sort_key: TicketSortKey,
        accounting: ResourceAccounting,
        running: ClaimEndPredictor,
        services: ServiceTracker,
        now: float,
    ) -> None:
        """Computes the plan. `tickets` are the entries of the wait queue, and must be sorted oldest first."""
        self.now: float = now
        self.grantable: Counter[QueueTicket] = Counter()
        self._free_stock, self._node, self._running = accounting.unrestricted_stock, accounting.measurement, running
        self._positions: dict[QueueTicket, QueuePosition] = {}
        self._accounting, self._services = accounting, services
        self._kept = {vacancy: allocation_of(vacancy.claim, self._node.devices) for vacancy in services.kept_vacancies}
        self._stock_without_kept = reduce(Stock.with_allocation, self._kept.values(), self._free_stock)
        self._last = QueuePosition(self._stock_without_kept)
        self._offered_amounts: Counter[tuple[str, str]] = Counter()
        """The amounts that this plan has offered to waiting requests so far, by user and kind of resource."""
        self.eviction: tuple[QueueTicket, Sequence[Claim]] | None = None
        """The first queue entry for which on-demand workers may be stopped now, and the claims of those workers.

        A plan stops workers for at most one entry. Other entries must wait for the next plan, which takes the freed
        resources into account.
        """
        self._visit_in_fair_order(tickets, sort_key)

    def _visit_in_fair_order(self, tickets: Sequence[QueueTicket], sort_key: TicketSortKey) -> None:
        def rank(ticket: QueueTicket) -> tuple[float, ...]:
            return sort_key(ticket, self._offered_amounts[ticket.user, ticket.summary.share.pool])

        waiting = sorted((rank(ticket), at) for at, ticket in enumerate(tickets))
        old = deque(ticket for ticket in tickets if ticket.is_before_0_3)
        while waiting:
            before, at = heapq.heappop(waiting)
            ticket = tickets[at]
            # Queue entries from agents of release 0.2 (`is_before_0_3`) are served oldest first: whenever one of them
            # is next, the oldest of them is visited instead. That release relies on all nodes serving multi-node
            # requests in the same order.
            if rank(ticket) != before or self._offer_or_reserve(old.popleft() if ticket.is_before_0_3 else ticket):
                heapq.heappush(waiting, (rank(ticket), at))

    def _offer_or_reserve(self, ticket: QueueTicket) -> bool:
        """Offers resources to a queue entry if its request fits now. Otherwise reserves some, if the entry asks for it.

        Returns True if the entry should be visited again, because it could use another offer.
        """
        last, summary = self._last, ticket.summary
        if ticket not in self._positions:
            self._positions[ticket], self._last = last, last._replace(ahead=last.ahead + 1)
        fitting = self._allocate_claims_that_fit(ticket, last) if summary.tasks else _FittingAllocations()
        if ticket.is_group:
            self.grantable[ticket] = len(fitting.copies)
        elif len(fitting.copies) == ticket.size:
            self._offer_resources(ticket, fitting.copies)
            # This request replaces an ended worker, and the resources kept for it are enough for only one claim. So do
            # not make it another offer.
            if self._find_ended_worker_replaced_by(ticket.request):
                return False
            # A queue entry that borrows resources reserved for another entry (`until` is finite) gets only one offer.
            # The entry may stand for several callers, but only the shortest of their time limits is known. The other
            # callers might still be running when the reservation starts.
            return (
                not ticket.is_before_0_3
                and fitting.until == math.inf
                and self.grantable[ticket] < min(summary.tasks, MAX_TURNS)
            )
        if summary.reserves and len(last.reservations) < _MAX_RESERVATIONS:
            self._add_reservation(ticket, last)
        return False

    def _allocate_claims_that_fit(self, ticket: QueueTicket, position: QueuePosition) -> _FittingAllocations:
        """Returns the resources for as many of a queue entry's claims as fit at this position in the queue.

        Work that will end before an earlier entry's reservation starts may borrow the reserved resources. They are
        borrowed only if more claims fit that way.
        """
        (demand, binding), best = self._demand_and_gpu_constraints(ticket.request), _FittingAllocations()
        soonest_end = self.now + ticket.summary.limit
        ends = sorted({held.start for held in position.reservations if held.start >= soonest_end}, reverse=True)
        for end in (math.inf, *ends):
            stock = self.stock_for(ticket.request, position, end)
            starts = islice(forecast_grants(stock, (), demand, binding, self.now), ticket.size)
            if len(copies := [start.amounts for start in starts]) > len(best.copies):
                best = _FittingAllocations(copies, end)
        return best

    def stock_for(self, request: ClaimRequest, position: QueuePosition, end: float = math.inf) -> Stock:
        """Returns the resources that are free for a request at `position` in the wait queue, if its work ends by `end`.

        If the request replaces a worker that has just ended, the resources kept for the replacement are included.
        """
        stock, vacancy = position.stock_until(end), self._find_ended_worker_replaced_by(request)
        return stock if vacancy is None else add_kept_resources(stock, self._kept[vacancy], self._free_stock)

    def _find_ended_worker_replaced_by(self, request: ClaimRequest) -> WorkerVacancy | None:
        """Returns the ended worker that `request` replaces, if resources are being kept for that replacement."""
        return next((vacancy for vacancy in self._kept if vacancy.is_replaced_by(request)), None)

    def _offer_resources(self, ticket: QueueTicket, copies: Sequence[Allocation]) -> None:
        last, limit = self._last, ticket.summary.limit
        ends = (
            TimedAllocation(self.now + min(limit, _ASSUMED_RUN_SECONDS), is_certain=False, amounts=its)
            for its in copies
        )
        turns = (*last.turns, *((ticket, end) for end in ends))
        self._last = last._replace(stock=reduce(Stock.with_allocation, copies, last.stock), turns=turns)
        self.grantable[ticket] += len(copies)
        for taken in copies:
            for pool, amount in (*taken.sums, (GPUS, taken.gpu_milli * len(taken.gpus))):
                self._offered_amounts[ticket.user, pool] += amount

    def _add_reservation(self, ticket: QueueTicket, position: QueuePosition) -> None:
        swap = self._choose_eviction_set(ticket, position, self._eviction_candidates(ticket, position))
        if swap is None:
            starts = self._forecast_claim_starts(ticket, position, ticket.summary.reserves, self._expected_claim_ends)
        # The request will fit once some on-demand workers have stopped. Reserve exactly the resources that those
        # workers will free, even if another GPU would be free sooner.
        else:
            ends, stock = sorted(each.expected_end for each in swap.candidates), position.stock_until(math.inf)
            starts = list(
                islice(
                    forecast_grants(stock, ends, *self._demand_and_gpu_constraints(ticket.request), self.now),
                    ticket.summary.reserves,
                )
            )
            can_start = ticket.tasks and ticket.others_start <= self.now
            if can_start and swap.is_evictable_now and swap.victims and self.eviction is None:
                self.eviction = ticket, swap.victims
        if len(starts) == ticket.summary.reserves:
            start, copies = max(starts[-1].at, ticket.others_start), tuple(start.amounts for start in starts)
            self._last = self._last._replace(
                reservations=(*position.reservations, _Reservation(ticket, start, starts[-1].is_certain, copies))
            )

    def _eviction_candidates(
        self, ticket: QueueTicket, position: QueuePosition, *, as_worker: bool = False
    ) -> list[EvictionCandidate]:
        """Returns the on-demand workers that will stop, or could be stopped, to make room for this queue entry.

        If the entry is itself for a worker, the result also includes on-demand workers that have not started yet but
        have a reservation earlier in the queue.
        """
        for_worker = as_worker or bool(ticket.request.worker)
        obstacles = self._services.on_demand.eviction_candidates(self._accounting, self.now, for_worker=for_worker)
        for held in position.reservations if for_worker else ():
            if held.ticket.request.idle_limit_s:
                obstacles += [
                    EvictionCandidate.for_queued_worker(held.ticket.request, held.start, taken) for taken in held.copies
                ]
        return obstacles

    def _choose_eviction_set(
        self, ticket: QueueTicket, position: QueuePosition, candidates: Sequence[EvictionCandidate]
    ) -> EvictionSet | None:
        if not candidates:
            return None
        copies = ticket.summary.reserves or 1
        return EvictionSet.choose(
            position.stock_until(math.inf), candidates, lambda stock: self.fits(stock, ticket.request, copies)
        )

    def _forecast_claim_starts(
        self,
        ticket: QueueTicket,
        position: QueuePosition,
        max_copies: int,
        claim_ends: Callable[[], Iterable[TimedAllocation]],
    ) -> list[TimedAllocation]:
        """Returns when each of the claims that a queue entry asks for could start, for up to `max_copies` claims.

        `claim_ends` gives the times at which the running claims are assumed to end.

        The work of an earlier entry that has a reservation is assumed to take no time. Because of this optimistic
        estimate, all large requests queue on the node that will be empty first. Otherwise each of them would keep a
        different node idle with its reservation.
        """
        (demand, binding), stock = self._demand_and_gpu_constraints(ticket.request), position.stock_until(math.inf)
        ends = [end for _, end in position.turns]
        ends += [each.expected_end for each in self._eviction_candidates(ticket, position)]
        for held in position.reservations:
            # A worker runs for a long time, so the resources reserved for a worker do not count as free again.
            if not held.ticket.has_worker_priority:
                ends += [TimedAllocation(held.start, held.is_certain, taken) for taken in held.copies]
        ends.sort()

        def starts_from(stock: Stock) -> list[TimedAllocation]:
            return list(
                islice(forecast_grants(stock, heapq.merge(claim_ends(), ends), demand, binding, self.now), max_copies)
            )

        starts = starts_from(stock)
        if len(starts) >= (ticket.summary.reserves or 1):
            ticket.ignores_unclaimed_until = self.now + _IGNORE_UNCLAIMED_USE_SECONDS
        elif ticket.ignores_unclaimed_until > self.now:
            return starts_from(ignoring_unclaimed_use(stock))
        return starts

    @cached_property
    def _active_and_kept_claims(self) -> list[Claim]:
        """The active claims, plus the claims of ended workers whose resources are kept for a replacement.

        The ended workers are included so that the crash of a worker does not change what is reserved for a waiting
        request.
        """
        return [*self._running.claims.values(), *(vacancy.claim for vacancy in self._kept)]

    def _is_expected_to_end(self, claim: Claim) -> bool:
        """Returns False for an on-demand worker and for a supervised worker without a time limit, else True."""
        return not (claim.idle_limit_s or self._services.is_permanent(claim))

    def _expected_claim_ends(self) -> Iterator[TimedAllocation]:
        """Yields when each claim is expected to end, earliest first. It is lazy, because most plans need only a few."""
        devices, vacated = (
            self._node.devices,
            filter(self._is_expected_to_end, (vacancy.claim for vacancy in self._kept)),
        )
        kept = sorted(expected_end(claim, devices, self.now) for claim in vacated)
        return heapq.merge(self._running.expected_ends(self._is_expected_to_end, devices, self.now), kept)

    @cached_property
    def _pessimistic_claim_ends(self) -> list[TimedAllocation]:
        """Pessimistic estimates of when the running claims end. Waiting agents use them to choose a node.

        Each claim is assumed to last at least as long as its user's previous claim. These estimates are not used to
        decide whether short work may borrow reserved resources: if an estimate were too late, the short work would
        still be running when the reservation could have started.
        """
        running, passing = self._running, filter(self._is_expected_to_end, self._active_and_kept_claims)
        return sorted(
            expected_end(claim, self._node.devices, self.now, running.previous_duration(claim)) for claim in passing
        )

    def _demand_and_gpu_constraints(self, request: ClaimRequest) -> tuple[Demand, Binding | None]:
        return demand_and_binding(request, self._node)

    def position(self, ticket: QueueTicket | None) -> QueuePosition:
        """Returns the position of the entry `ticket` in the wait queue. None, or an unknown entry, is placed last."""
        return self._last if ticket is None else self._positions.get(ticket, self._last)

    def ticket_status(self, ticket: QueueTicket, now: float) -> TicketStatus:
        """Returns the status of a wait queue entry, to be sent to the agent that is waiting.

        This also works for an entry that was not admitted because the queue was full.
        """
        position = self.position(ticket)
        fitting = self._allocate_claims_that_fit(ticket, position)
        each, starts, copies = (
            self._forecast_claim_starts(ticket, position, ticket.size, lambda: self._pessimistic_claim_ends),
            list[ForecastStart](),
            0,
        )
        for (at, is_certain), same in groupby(each, lambda start: start[:2]):
            copies += len(list(same))
            starts.append(ForecastStart(max(0.0, at - now), copies, is_certain))
        swap = self._choose_eviction_set(ticket, position, self._eviction_candidates(ticket, position))
        eviction = "" if len(fitting.copies) == ticket.size else self._explain_wait_for_eviction(ticket, swap)
        return TicketStatus(
            grantable=self.grantable[ticket] if ticket in self._positions else len(fitting.copies),
            within=max(0.0, fitting.until - now),
            starts=tuple(starts),
            ahead=position.ahead,
            reason=""
            if len(fitting.copies) == ticket.size
            else eviction or self._explain_why_waiting(ticket, len(fitting.copies)),
            blocker=self.blocker_kind(ticket),
            latest=max(0.0, self._start_time_by_time_limits(ticket) - now),
            is_swap=swap is not None,
            unused_s=0.0 if swap is None else swap.unused_s(now),
            may_evict=bool(eviction),
            behind=self._describe_blocking_jobs(ticket, position),
        )

    def _start_time_by_time_limits(self, ticket: QueueTicket) -> float:
        """Returns the time at which a waiting request will fit if all running claims last until their time limits.

        Returns infinity if the claims that have a time limit do not free enough resources.
        """
        copies, limited = ticket.summary.reserves or 1, (end for end in self._expected_claim_ends() if end.is_certain)
        starts = list(
            islice(
                forecast_grants(
                    self._stock_without_kept, limited, *self._demand_and_gpu_constraints(ticket.request), self.now
                ),
                copies,
            )
        )
        return starts[-1].at if len(starts) == copies else math.inf

    def tickets_delayed_in(self, other: QueuePlan) -> Iterator[QueueTicket]:
        """Yields the wait queue entries whose reservation would start later, or be lost, in the `other` plan."""
        later = {held.ticket: held.start for held in other.position(None).reservations}
        return (held.ticket for held in self._last.reservations if later.get(held.ticket, math.inf) > held.start)

    def _explain_wait_for_eviction(self, ticket: QueueTicket, eviction_set: EvictionSet | None) -> str:
        if eviction_set is not None and eviction_set.candidates:
            return eviction_set.wait_reason
        position = self.position(ticket)
        later = self._choose_eviction_set(ticket, position, self._eviction_candidates(ticket, position, as_worker=True))
        return idle_wait_reason(later) if later is not None and later.candidates else ""

    def _describe_blocking_jobs(self, ticket: QueueTicket, position: QueuePosition) -> str:
        """Returns a text that names the jobs that must end before a waiting on-demand worker can start.

        It assumes that all workers that can be evicted have been stopped. Returns "" if the queue entry `ticket` is not
        for an on-demand worker.
        """
        if not ticket.request.idle_limit_s:
            return ""
        jobs: list[EvictionCandidate] = []
        for claim in filter(self._is_expected_to_end, self._running.claims.values()):
            name = f"job {claim.job}" if claim.job else f"the claim {claim.claim_id}"
            end, text = expected_end(claim, self._node.devices, self.now), f"{name} of {claim.user or claim.uid}"
            jobs.append(EvictionCandidate(end.at, self.now, end.amounts, text, is_evictable=False))
        evictable = (each.amounts for each in self._eviction_candidates(ticket, position))
        stock = reduce(release_allocation, evictable, position.stock_until(math.inf))
        if (needed := EvictionSet.choose(stock, jobs, lambda left: self.fits(left, ticket.request, 1))) is None:
            return ""
        return join_truncated([each.text for each in needed.candidates[:_MAX_BLOCKERS_NAMED]], len(needed.candidates))

    def _explain_why_waiting(self, ticket: QueueTicket, grantable: int) -> str:
        demand, binding = self._demand_and_gpu_constraints(ticket.request)
        needed = ticket.size if ticket.is_before_0_3 else max(grantable + 1, ticket.summary.reserves)
        fitting, left = allocate_copies(self._free_stock, demand, binding, needed)
        if fitting < needed and isinstance(shortage := try_allocate(left, demand, binding), Shortage):
            return self._describe_blocking_workers(ticket.request, needed) or shortage_text(shortage)
        return self.reserved_for_others_reason(ticket.request, ticket, needed)

    def _describe_blocking_workers(self, request: ClaimRequest, copies: int) -> str:
        """Returns a message that names the workers that block the request forever, or "" if there are none.

        These are supervised workers without a time limit, which are not expected to release their resources.
        """
        lasting = list(filter(self._services.is_permanent, self._active_and_kept_claims))
        if not lasting or not self.fits(idle := self._free_stock.when_idle(), request, copies):
            return ""
        at_best = reduce(Stock.with_allocation, (allocation_of(claim, self._node.devices) for claim in lasting), idle)
        _, left = allocate_copies(at_best, *self._demand_and_gpu_constraints(request), copies - 1)
        if not isinstance(shortage := try_allocate(left, *self._demand_and_gpu_constraints(request)), Shortage):
            return ""
        names = [
            _describe_worker(claim) for claim in lasting if not set(shortage.pools).isdisjoint(claimed_pools(claim))
        ]
        if len(names) > _MAX_BLOCKERS_NAMED:
            names[_MAX_BLOCKERS_NAMED:] = [f"{len(names) - _MAX_BLOCKERS_NAMED} more"]
        return f"blocked by supervised workers without a time limit: {', '.join(names)}" if names else ""

    def reserved_for_others_reason(self, request: ClaimRequest, ticket: QueueTicket | None, copies: int) -> str:
        """Returns the message for a request that fits the free resources, but must leave them to others."""
        others = [
            vacancy.claim for vacancy in self._kept if vacancy is not self._find_ended_worker_replaced_by(request)
        ]
        if others and not self.fits(self.stock_for(request, QueuePosition(self._stock_without_kept)), request, copies):
            return f"what is free is kept some seconds for the replacement of the worker {_describe_worker(others[0])}"
        first = next(self._tickets_holding_capacity_ahead(ticket), None)
        words = _KEPT_FOR_OLDER_WAITER if ticket is None or ticket.is_before_0_3 else _RESERVED_FOR_WAITER_AHEAD
        if first is None:
            return words
        times = f"{first.size} x " if first.size > 1 else ""
        return f"{words}: {first.request.user or first.request.uid} waits for {times}{first.request.demand}"

    def _tickets_holding_capacity_ahead(self, ticket: QueueTicket | None) -> Iterator[QueueTicket]:
        position = self.position(ticket)
        yield from (held.ticket for held in position.reservations)
        yield from (other for other, _ in position.turns)

    def has_turn_or_reservation(self, ticket: QueueTicket) -> bool:
        """Returns True if resources are offered to, or reserved for, the wait queue entry `ticket`."""
        return ticket in self._tickets_holding_capacity_ahead(None)

    def blocker_kind(self, ticket: QueueTicket) -> BlockerKind:
        others = (
            [other for other in self._tickets_holding_capacity_ahead(ticket) if other.is_group or other.is_before_0_3]
            if ticket.is_group
            else []
        )
        if not others:
            return BlockerKind.NONE
        if (
            allocate_copies(self._free_stock, *self._demand_and_gpu_constraints(ticket.request), ticket.size)[0]
            <= self.grantable[ticket]
        ):
            return BlockerKind.NONE
        return BlockerKind.OLD_TICKET if any(other.is_before_0_3 for other in others) else BlockerKind.GROUP

    def fits(self, stock: Stock, request: ClaimRequest, copies: int) -> bool:
        """Returns True if the free resources in `stock` are enough to grant `request` a total of `copies` times."""
        return allocate_copies(stock, *self._demand_and_gpu_constraints(request), copies)[0] == copies

    def reserved_gpus(self) -> dict[int, QueueTicket]:
        """Returns the GPUs that have free capacity but are reserved. Listings show these GPUs as `kept`.

        The result maps each GPU's number to the first ticket (wait queue entry) for which the GPU is reserved.
        """
        free = {gpu.number for gpu in self._free_stock.gpus if gpu.claimed_milli < MILLI_PER_UNIT}
        kept = {
            number: held.ticket
            for held in reversed(self._last.reservations)
            for taken in held.copies
            for number in free.intersection(taken.gpus)
        }
        for vacancy, amounts in self._kept.items():
            kept |= dict.fromkeys(amounts.gpus, _placeholder_ticket_for_replacement(vacancy))
        return kept


def _describe_worker(claim: Claim) -> str:
    return f"{claim.worker} of {claim.user or claim.uid} ({claim.demand})"


def _placeholder_ticket_for_replacement(vacancy: WorkerVacancy) -> QueueTicket:
    """Returns a placeholder wait queue entry for an ended worker's replacement, which has not requested a claim yet.

    Status listings use the entry to show for whom the ended worker's GPUs are reserved.
    """
    claim = vacancy.claim
    request = ClaimRequest(
        claim_id=claim.claim_id,
        holder=claim.holder,
        uid=claim.uid,
        user=claim.user,
        demand=claim.demand,
        ttl=0,
        note=claim.worker,
    )
    return QueueTicket(request=request, summary=WaitGroupSummary(), user=claim.user, since=vacancy.since)
