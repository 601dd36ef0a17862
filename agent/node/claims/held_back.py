"""Says which of a node's free resources are held back, and for whom. It does no I/O.

    held back for                         as                       who else may use them
    the replacement of an ended worker    a kept allocation        nobody
    a request that may claim now          an offer, or *turn*      nobody behind that request
    a request that cannot start yet       a backfill reservation   work that ends before the reservation starts

`QueueResources` has the first kind, which does not depend on the queue. A `QueuePosition` has the other two.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from typing import NamedTuple

from ....placement.resources.binding import Binding
from ....placement.resources.demand import MILLI_PER_UNIT, Demand
from ....placement.resources.fit import allocate_copies
from ....placement.resources.stock import Allocation, Stock
from ..gpus import GpuDevice
from .accounting import ResourceAccounting
from .claim import Claim, ClaimRequest
from .forecast import (
    ResourcesAtTime,
    claim_to_allocation,
    free_resources_for_replacement_worker,
)
from .ledger import resolve_demand_and_gpu_constraints
from .queue_messages import WaitGroupSummary
from .queue_ticket import QueueTicket
from .services import EndedWorker


class ReservedResources(NamedTuple):
    """A backfill reservation: the resources that are held for a waiting request, and its expected start time."""

    ticket: QueueTicket
    start: float
    is_certain: bool
    copies: tuple[Allocation, ...]
    evicts_jobs: bool = False
    """True if jobs or claims are evicted for the request, so that it starts as soon as they have stopped."""


class QueuePosition(NamedTuple):
    """A place in the wait queue, with the resources that the requests ahead of that place have been promised.

    - `ahead` is the number of queue entries ahead.
    - `turns` holds the resources that those entries may claim right now.
    - `reservations` holds the backfill reservations of those entries.
    - `stock` holds the free resources minus `turns`. Reservations are not subtracted.
    """

    stock: Stock
    ahead: int = 0
    turns: tuple[tuple[QueueTicket, ResourcesAtTime], ...] = ()
    reservations: tuple[ReservedResources, ...] = ()

    def free_resources_until(self, end: float) -> Stock:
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

    def entries_with_offer_or_reservation(self) -> Iterator[QueueTicket]:
        """Yields the entries ahead of this position for which resources are reserved or on offer."""
        yield from (reservation.ticket for reservation in self.reservations)
        yield from (ticket for ticket, _ in self.turns)


class QueueResources:
    """A snapshot of a node's free resources, with the part that is kept for the replacements of ended workers."""

    def __init__(self, accounting: ResourceAccounting, ended_workers: Iterable[EndedWorker]) -> None:
        self._measurement = accounting.measurement
        self.devices: Sequence[GpuDevice] = self._measurement.devices
        self.free_stock: Stock = accounting.unrestricted_stock
        """All resources that are free on this node, including those that are held back."""
        self.kept_by_ended_worker: dict[EndedWorker, Allocation] = {
            ended: claim_to_allocation(ended.claim, self.devices) for ended in ended_workers
        }
        """Maps each worker that has just ended to the resources that are kept free for its replacement."""
        not_kept = reduce(Stock.with_allocation, self.kept_by_ended_worker.values(), self.free_stock)
        self.front_of_queue: QueuePosition = QueuePosition(not_kept)

    def resolve_demand(self, request: ClaimRequest) -> tuple[Demand, Binding | None]:
        return resolve_demand_and_gpu_constraints(request, self._measurement)

    def fits(self, free_resources: Stock, request: ClaimRequest, claim_count: int) -> bool:
        """Returns True if the given free resources are enough for `claim_count` identical claims for `request`."""
        demand, binding = self.resolve_demand(request)
        fitting_count, _ = allocate_copies(free_resources, demand, binding, claim_count)
        return fitting_count == claim_count

    def available_to(self, request: ClaimRequest, position: QueuePosition, end: float = math.inf) -> Stock:
        """Returns the resources that a request at `position` in the wait queue may use, if its work ends by `end`.

        If the request restarts a worker that has just exited, the result includes the resources reserved for that
        restart.
        """
        stock = position.free_resources_until(end)
        ended_worker = self.ended_worker_replaced_by(request)
        if ended_worker is None:
            return stock
        return free_resources_for_replacement_worker(stock, self.kept_by_ended_worker[ended_worker], self.free_stock)

    def ended_worker_replaced_by(self, request: ClaimRequest) -> EndedWorker | None:
        """If `request` restarts an exited worker whose resources are still reserved, returns that worker; else None."""
        return next((vacancy for vacancy in self.kept_by_ended_worker if vacancy.is_replaced_by(request)), None)

    def restarting_worker_blocking(self, request: ClaimRequest, claim_count: int) -> Claim | None:
        """Checks whether resources reserved for restarting workers would block `request` even in an empty queue.

        If so, returns the old claim of the first such worker. Otherwise returns None.
        """
        replaced_worker = self.ended_worker_replaced_by(request)
        other_workers = [ended.claim for ended in self.kept_by_ended_worker if ended is not replaced_worker]
        if not other_workers:
            return None
        available = self.available_to(request, self.front_of_queue)
        return None if self.fits(available, request, claim_count) else other_workers[0]

    def reserved_gpus(self, end_of_queue: QueuePosition) -> dict[int, QueueTicket]:
        """Returns the GPUs that have free capacity but are reserved for a waiting request or for a worker's restart.

        The result maps each GPU's index to the wait queue entry that has the reservation. Status listings show these
        GPUs as "kept".
        """
        not_fully_claimed = {gpu.number for gpu in self.free_stock.gpus if gpu.claimed_milli < MILLI_PER_UNIT}
        ticket_by_gpu: dict[int, QueueTicket] = {}
        # Go through the reservations backwards, so that the first reservation of a GPU overwrites later ones.
        for reservation in reversed(end_of_queue.reservations):
            for allocation in reservation.copies:
                for gpu_index in not_fully_claimed.intersection(allocation.gpus):
                    ticket_by_gpu[gpu_index] = reservation.ticket

        # A reservation for the restart of a worker takes precedence over any backfill reservation of the same GPU.
        for ended_worker, allocation in self.kept_by_ended_worker.items():
            ticket_by_gpu |= dict.fromkeys(allocation.gpus, _build_queue_entry_for_replacement_worker(ended_worker))
        return ticket_by_gpu


def _build_queue_entry_for_replacement_worker(ended_worker: EndedWorker) -> QueueTicket:
    """Returns a placeholder wait queue entry for a worker that has exited and is about to be restarted.

    The worker's GPUs are reserved for the restart, but no real request exists yet. Status listings use the placeholder
    to show who has the reservation.
    """
    claim = ended_worker.claim
    request = ClaimRequest(
        claim_id=claim.claim_id,
        holder=claim.holder,
        uid=claim.uid,
        user=claim.user,
        demand=claim.demand,
        ttl=0,
        note=claim.worker,
    )
    return QueueTicket(request=request, summary=WaitGroupSummary(), user=claim.user, since=ended_worker.since)
