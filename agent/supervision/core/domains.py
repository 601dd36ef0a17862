"""`DomainFilter`: leaves domains out of a search, for anti-affinity and to keep a spread. No I/O, and no clock.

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

from .node_order import WorkerDistribution
from .values import GOSSIP_SETTLE_SECONDS, CapacitySearch, FreeNodes, StopCause
from .worker_sets import ObservedWorker, WorkerSets

# Seconds for which a successor waits for its predecessor's busy domain. A queued start that has got the capacity there
# looks like a competitor until its worker is listed.
_BUSY_DOMAIN_WAIT_SECONDS = 10.0


class DomainFilter:
    """The owed domains of one supervisor. Without rules, it changes no search."""

    def __init__(self) -> None:
        self._running_workers: list[ObservedWorker] = []
        """The workers of the last view that have a spread domain, and were not stopping."""
        self._vacated_domains: set[str] = set()
        """The domains that a worker has left, and that have had no new worker since."""
        self._unsuitable_domains: set[str] = set()
        """The domains whose outdated workers cannot be replaced in place."""
        self._awaited_domains: set[str] = set()
        """The emptiest owed domains, if the latest search has left out others for them."""

    def update_from_workers(self, sets: WorkerSets, count: int, unavailable_nodes: Container[str]) -> None:
        """Takes the workers of one view. `unavailable_nodes` take no work, so no successor waits for them."""
        running = [observed for observed in sets.replicas + sets.retiring if observed.topology.spread_domain]
        for observed in set(self._running_workers).difference(running):
            is_closed = observed.worker.node_id in unavailable_nodes or observed.retirement_cause is StopCause.DRAIN
            if observed.has_served and not is_closed:
                self._vacated_domains.add(observed.topology.spread_domain)
        self._vacated_domains -= {
            observed.topology.spread_domain for observed in set(running).difference(self._running_workers)
        }
        self._running_workers = running
        if not sets.outdated:
            self._unsuitable_domains.clear()
            if len(sets.current) >= count:
                self._vacated_domains.clear()

    @property
    def is_waiting_for_vacated_domain(self) -> bool:
        return not self._vacated_domains.isdisjoint(self._awaited_domains)

    def restrict_search(
        self, search: CapacitySearch, sets: WorkerSets, staying: WorkerDistribution, vacancies: int
    ) -> CapacitySearch:
        """Returns the search for the next start. `vacancies`: the missing workers that have no start on a node."""
        owed: set[str] = set()
        if vacancies <= 1:  # further vacancies have no reason to wait
            owed |= self._vacated_domains
        if vacancies <= 0:  # only an update's extra worker can wait until a worker is stopped for it
            owed |= {
                observed.topology.spread_domain for observed in sets.outdated if observed.topology.spread_domain
            } - self._unsuitable_domains
        load = staying.by_spread_domain
        fewest = min((load[domain] for domain in owed), default=load.total())
        crowded = frozenset(domain for domain in load if load[domain] > fewest)
        self._awaited_domains = {domain for domain in owed if crowded and load[domain] == fewest}
        return search._replace(
            taken_domains=frozenset(staying.by_anti_affinity_domain),
            crowded_domains=crowded,
            workers_per_domain=tuple(sorted(load.items())),
        )

    def widen_search_if_timed_out(
        self, search: CapacitySearch, free: FreeNodes, waited_s: float, *, is_below_count: bool
    ) -> bool:
        """Takes the answer to a search. Returns True if a debt is dropped, so that the next search is wider."""
        if not search.crowded_domains or free.names_by_id:
            return False
        if free.in_place_nodes and not is_below_count:  # the update will free a node itself
            return False
        patience = GOSSIP_SETTLE_SECONDS
        if free.has_busy_node and self.is_waiting_for_vacated_domain:
            patience = _BUSY_DOMAIN_WAIT_SECONDS
        if waited_s < patience:
            return False
        self._vacated_domains -= self._awaited_domains
        if not is_below_count:
            self._unsuitable_domains |= self._awaited_domains
        return True


def workers_with_node_for_successor(workers: Sequence[ObservedWorker], free: FreeNodes) -> Sequence[ObservedWorker]:
    """Returns those of the workers for whose successors anti-affinity leaves a free node, while the others run on."""
    offered = {site.anti_affinity_domain for node, site in free.topology.items() if node in free.names_by_id} - {""}
    beside = [observed for observed in workers if observed.topology.anti_affinity_domain in offered]
    return beside or workers


def outdated_workers_sharing_domain(sets: WorkerSets) -> list[ObservedWorker]:
    """Returns the outdated workers that share their anti-affinity domain with a serving, up-to-date worker."""
    served = {observed.topology.anti_affinity_domain for observed in sets.current if observed.is_serving} - {""}
    return [observed for observed in sets.outdated if observed.topology.anti_affinity_domain in served]
