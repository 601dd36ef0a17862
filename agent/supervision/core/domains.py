"""`DomainGuard`: leaves domains out of a search, for anti-affinity and to keep a spread. No I/O, and no clock.

A *domain* is the nodes with one value of a rule's label, such as one rack. Only current workers and open starts occupy
a domain, so a successor may start beside the outdated or retiring worker that it replaces.

Anti-affinity is simple: each occupied domain is *taken*. If two workers meet in a domain all the same, as after a
partition, `worker_sets` stops one.

A spread mostly just orders the free nodes (`node_order`). But nothing moves back, so two passing shortages would spoil
a spread for good: an outdated worker still fills its rack, or the view lacks what a stopped worker has freed. Such a
domain is *owed* the next worker, and the search leaves out the *crowded* domains, which have more workers than an owed
one. If that search stays in vain, the debt is dropped, because a spread never refuses work.

Example: the count is 2. Rack a has spare capacity, and rack b holds exactly one worker.

    workers             owed  crowded  what happens next
    a: old      b: old  a, b  none     a new worker starts in a
    a: old new  b: old  a, b  a        the surplus leaves the fullest domain, which is a
    a: new      b: old  b     a        no node is free, so the old worker is stopped first
    a: new      b: -    b     a        the new worker starts in b. If a job was faster, it starts in a after 10 s
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from .node_order import Occupancy
from .values import STEADY_SECONDS, CapacitySearch, Cause, FreeNodes
from .worker_sets import ObservedWorker, WorkerSets

# Seconds for which a successor waits for its predecessor's busy domain. A queued start that has got the capacity there
# looks like a competitor until its worker is listed.
_BUSY_SECONDS = 10.0


class DomainGuard:
    """The owed domains of one supervisor. Without rules, it changes no search."""

    def __init__(self) -> None:
        self._running: list[ObservedWorker] = []
        """The workers of the last view that have a spread domain, and were not stopping."""
        self._vacated: set[str] = set()
        """The domains that a worker has left, and that have had no new worker since."""
        self._unsuited: set[str] = set()
        """The domains whose outdated workers cannot be replaced in place."""
        self._owed: set[str] = set()
        """The emptiest owed domains, if the latest search has left out others for them."""

    def follow(self, sets: WorkerSets, count: int, closed_nodes: Container[str]) -> None:
        """Takes the workers of one view. `closed_nodes` take no work, so no successor waits for them."""
        running = [observed for observed in sets.counted + sets.retiring if observed.site.spread]
        for observed in set(self._running).difference(running):
            is_closed = observed.worker.node_id in closed_nodes or observed.retires_for is Cause.DRAIN
            if observed.has_served and not is_closed:
                self._vacated.add(observed.site.spread)
        self._vacated -= {observed.site.spread for observed in set(running).difference(self._running)}
        self._running = running
        if not sets.outdated:
            self._unsuited.clear()
            if len(sets.current) >= count:
                self._vacated.clear()

    @property
    def awaits_vacated(self) -> bool:
        return not self._vacated.isdisjoint(self._owed)

    def narrowed(self, search: CapacitySearch, sets: WorkerSets, staying: Occupancy, vacancies: int) -> CapacitySearch:
        """Returns the search for the next start. `vacancies`: the missing workers that have no start on a node."""
        owed: set[str] = set()
        if vacancies <= 1:  # further vacancies have no reason to wait
            owed |= self._vacated
        if vacancies <= 0:  # only an update's extra worker can wait until a worker is stopped for it
            owed |= {observed.site.spread for observed in sets.outdated if observed.site.spread} - self._unsuited
        load = staying.by_spread
        fewest = min((load[domain] for domain in owed), default=load.total())
        crowded = frozenset(domain for domain in load if load[domain] > fewest)
        self._owed = {domain for domain in owed if crowded and load[domain] == fewest}
        return search._replace(
            taken=frozenset(staying.by_anti_affinity),
            crowded=crowded,
            domain_loads=tuple(sorted(load.items())),
        )

    def gives_up(self, search: CapacitySearch, free: FreeNodes, waited_s: float, *, is_short: bool) -> bool:
        """Takes the answer to a search. Returns True if a debt is dropped, so that the next search is wider."""
        if not search.crowded or free.names:
            return False
        if free.clearable and not is_short:  # the update will free a node itself
            return False
        patience = STEADY_SECONDS
        if free.is_busy and self.awaits_vacated:
            patience = _BUSY_SECONDS
        if waited_s < patience:
            return False
        self._vacated -= self._owed
        if not is_short:
            self._unsuited |= self._owed
        return True


def with_free_successor(workers: Sequence[ObservedWorker], free: FreeNodes) -> Sequence[ObservedWorker]:
    """Returns those of the workers for whose successors anti-affinity leaves a free node, while the others run on."""
    offered = {site.anti_affinity for node, site in free.sites.items() if node in free.names} - {""}
    beside = [observed for observed in workers if observed.site.anti_affinity in offered]
    return beside or workers


def sharing_outdated(sets: WorkerSets) -> list[ObservedWorker]:
    """Returns the outdated workers that share their anti-affinity domain with a serving, up-to-date worker."""
    served = {observed.site.anti_affinity for observed in sets.current if observed.serves} - {""}
    return [observed for observed in sets.outdated if observed.site.anti_affinity in served]
