"""Excludes failure domains from the search for free nodes, to enforce anti-affinity and to keep workers evenly spread.

A *domain* is the set of nodes that have the same value for a placement rule's label, such as all nodes in one rack.
Only up-to-date workers and pending starts occupy a domain. So a replacement may start in the same domain as the
outdated or retiring worker that it replaces.

Anti-affinity is simple: each occupied domain is *taken*, and is excluded. If two workers end up in one domain anyway,
for example after a partition, `worker_sets` picks one of them to stop.

A spread rule mostly just orders the free nodes (see `node_order`). But only a drain is undone by moves, so a brief lack
of capacity in one domain would spoil the spread for good. That happens if an outdated worker still fills its rack, or
if the view does not yet show the capacity that a stopped worker has freed. The next worker therefore *awaits* such a
domain: the search excludes the *crowded* domains, which have more workers than the awaited one. If that search keeps
finding nothing, the wait is abandoned, because a spread rule never prevents a worker from starting.

Example: the count is 2. Rack a has spare capacity, and rack b can hold exactly one worker.

    workers             worth waiting for  crowded  what happens next
    a: old      b: old  a, b               none     a new worker starts in a
    a: old new  b: old  a, b               a        the surplus worker is stopped in the fullest domain, which is a
    a: new      b: old  b                  a        no node is free, so the old worker is stopped first
    a: new      b: -    b                  a        the new worker starts in b; or in a after 10 s, if a job took b
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from .node_order import WorkerDistribution
from .values import GOSSIP_SETTLE_SECONDS, CapacitySearch, FreeNodes, StopCause
from .worker_sets import ObservedWorker, WorkerSets

# Seconds for which a new worker waits for the old worker's rack (or other failure domain) while that rack is busy. The
# wait is worthwhile because the service's own queued launch may be what occupies the rack.
_BUSY_DOMAIN_WAIT_SECONDS = 10.0


class DomainFilter:
    """Restricts searches for free nodes to the failure domains, such as racks, in which the next worker should start.

    For a service without placement rules, it leaves each search unchanged.
    """

    def __init__(self) -> None:
        self._running_workers: list[ObservedWorker] = []
        """The workers that were running in the previous view. It is empty unless the service has a `--spread` rule."""
        self._vacated_domains: set[str] = set()
        """The failure domains that have lost a worker, and have not got a new worker since."""
        self._unsuitable_domains: set[str] = set()
        """The failure domains in which a new worker would not fit, even if the outdated worker there stopped first."""
        self._awaited_domains: set[str] = set()
        """The failure domains, such as racks, in which the next worker is waiting for a free node."""

    def update_from_workers(self, sets: WorkerSets, count: int, unavailable_nodes: Container[str]) -> None:
        """Records which failure domains have lost a worker, so that its replacement can wait for the same domain."""
        running = [observed for observed in sets.replicas + sets.retiring if observed.topology.spread_domain]
        departed = set(self._running_workers).difference(running)
        arrived = set(running).difference(self._running_workers)
        self._running_workers = running

        for observed in departed:
            # A dead or draining node takes no new worker, so there is no point in waiting for its capacity.
            is_node_unavailable = (
                observed.worker.node_id in unavailable_nodes or observed.retirement_cause is StopCause.DRAIN
            )
            if observed.has_served and not is_node_unavailable:
                self._vacated_domains.add(observed.topology.spread_domain)
        self._vacated_domains -= {observed.topology.spread_domain for observed in arrived}

        # Forget the recorded domains once there is no worker left to replace.
        if not sets.outdated:
            self._unsuitable_domains.clear()
            if len(sets.current) >= count:
                self._vacated_domains.clear()

    @property
    def is_waiting_for_vacated_domain(self) -> bool:
        """True if the next worker waits for capacity in a failure domain, such as a rack, that has lost a worker."""
        return not self._vacated_domains.isdisjoint(self._awaited_domains)

    def restrict_search(
        self, search: CapacitySearch, sets: WorkerSets, staying: WorkerDistribution, vacancies: int
    ) -> CapacitySearch:
        """Returns the search without the racks, or other domains, that would break anti-affinity or spoil the spread.

        Suppose that rack a has one worker, and rack b has just lost its only one. The search then excludes a, so that
        the replacement waits for room in b. `staying` counts the up-to-date and launching workers. `vacancies` is the
        number of missing workers that have no node yet.
        """
        worker_counts = staying.by_spread_domain
        crowded_domains = frozenset[str]()
        self._awaited_domains = set()
        if worth_waiting_for := self._domains_about_to_have_room(sets, vacancies):
            fewest = min(worker_counts[domain] for domain in worth_waiting_for)
            crowded_domains = frozenset(domain for domain, count in worker_counts.items() if count > fewest)
            if crowded_domains:
                self._awaited_domains = {domain for domain in worth_waiting_for if worker_counts[domain] == fewest}

        return search._replace(
            taken_domains=frozenset(staying.by_anti_affinity_domain),
            crowded_domains=crowded_domains,
            workers_per_domain=tuple(sorted(worker_counts.items())),
        )

    def _domains_about_to_have_room(self, sets: WorkerSets, vacancies: int) -> set[str]:
        """Returns the domains that have just lost a worker, or in which a rolling update is going to stop one."""
        if vacancies > 1:
            # Several workers are missing, so they must start without waiting for a particular domain.
            return set()
        if vacancies == 1:
            return set(self._vacated_domains)
        # No worker is missing, so the search is for the next worker of a rolling update.
        domains_of_outdated = {observed.topology.spread_domain for observed in sets.outdated} - {""}
        return self._vacated_domains | (domains_of_outdated - self._unsuitable_domains)

    def widen_search_if_timed_out(
        self, search: CapacitySearch, free: FreeNodes, waited_s: float, *, is_below_count: bool
    ) -> bool:
        """Gives up waiting for a free node in the preferred failure domains, such as racks, after a timeout.

        Returns True if it has given up. The caller should then search again, because more domains are now allowed.
        """
        is_waiting = bool(search.crowded_domains) and not free.names_by_id
        if not is_waiting:
            return False
        if free.in_place_nodes and not is_below_count:
            # Keep waiting, because the update is about to free a node by stopping an outdated worker.
            return False

        # Wait longer for a busy rack that has just lost a worker, because the service's own replacement may be in it.
        if free.has_busy_node and self.is_waiting_for_vacated_domain:
            timeout_s = _BUSY_DOMAIN_WAIT_SECONDS
        else:
            timeout_s = GOSSIP_SETTLE_SECONDS
        if waited_s < timeout_s:
            return False

        # Give up on the awaited domains, so that the next search no longer prefers them.
        self._vacated_domains -= self._awaited_domains
        if not is_below_count:
            # The search was for an update, whose worker does not fit there even in place of the old one.
            self._unsuitable_domains |= self._awaited_domains
        return True


def workers_replaceable_on_free_nodes(workers: Sequence[ObservedWorker], free: FreeNodes) -> Sequence[ObservedWorker]:
    """Narrows down which of the workers to stop, so that a replacement can use a free node despite anti-affinity.

    Anti-affinity allows one worker per domain, such as a rack. A free node in a worker's rack is thus usable only after
    that worker stops. Returns the workers with a free node in their rack, or all workers if there are none.
    """
    free_topologies = [topology for node, topology in free.topology.items() if node in free.names_by_id]
    free_domains = {topology.anti_affinity_domain for topology in free_topologies} - {""}
    in_free_domain = [observed for observed in workers if observed.topology.anti_affinity_domain in free_domains]
    return in_free_domain or workers


def outdated_workers_sharing_domain(sets: WorkerSets) -> list[ObservedWorker]:
    """Returns the outdated workers that share their anti-affinity domain with a serving, up-to-date worker."""
    served = {observed.topology.anti_affinity_domain for observed in sets.current if observed.is_serving} - {""}
    return [observed for observed in sets.outdated if observed.topology.anti_affinity_domain in served]
