"""Follows each worker over time, and sorts the workers into the sets on which `reconciler` acts."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from ....capabilities.values.speeds import NodeGpu, SpeedClass
from ...protocol.worker_labels import (
    ADVICE,
    FAULTY_GPU,
    FOLLOWS,
    HEALTH,
    IN_MINORITY,
    NEAR_LIMIT,
    NODE_DIGITS,
    ON_CPU,
    OVERDUE,
    PATIENT,
    SERVED,
    SILENT,
    SYMPTOM,
    TROUBLE,
    UNCHECKED,
    text_label,
)
from .events import SupervisorAction, SupervisorEvent, named, setback
from .node_order import Crowding, Occupancy
from .roles import Role
from .values import NO_SITE, Cause, DialWorker, NodeSite, Revision

if TYPE_CHECKING:
    from ...client.values import Worker

# Seconds for which a worker must stay ready to prove itself. A server that crashes at its first request does not.
PROVEN_SECONDS = 10.0
# Seconds after which a worker that is shown as silent gets a replacement. Its keeper has waited 10 s before that.
_SILENT_SECONDS = 20.0
# Seconds after which uninterrupted use counts as several requests. The notes of proxies do not count requests.
_FIRST_REQUEST_SECONDS = 60.0
_TROUBLES = {FAULTY_GPU: Cause.FAULTY_GPU, NEAR_LIMIT: Cause.TIME_LIMIT}


@dataclass(eq=False)
class ObservedWorker:
    """A worker, with what this supervisor has observed of its past."""

    worker: Worker
    """Its row in the latest view."""
    revision: Revision
    since: float
    """When it appeared, or last began or ceased to serve."""
    serves: bool = False
    """It was ready or draining when its node last responded."""
    has_served: bool = False
    is_proven: bool = False
    """It has once been ready for 10 s in a row."""
    retires_for: Cause | None = None
    """Why it must be replaced, if it must."""
    advice: str = ""
    """The advice of its keeper that was logged last."""
    symptom: str = ""
    """The symptom that was logged last."""
    needless_since: float | None = None
    """Since when the count has been met without it."""
    stop_sent_at: float | None = None
    """When this supervisor last stopped it, or learned that its job had failed."""
    is_handed_over: bool = False
    """True if an own start has passed the claim to another process, so that no exception or job reports a failure."""
    start_number: int | None = None
    """The number of the start that it came from; None for a worker of another supervisor or command."""
    was_unused: bool = False
    """True if an on-demand worker has been ready without a request."""
    is_used_again: bool = False
    """True if an on-demand worker has had a request after the one that woke it."""
    gpu: NodeGpu | None = None
    """The kind of its GPU, if its request prefers fast GPUs."""
    site: NodeSite = NO_SITE
    """That of its node in the latest view."""

    @property
    def health(self) -> str:
        return "" if self.serves else text_label(self.worker.labels, HEALTH)

    @property
    def speed(self) -> SpeedClass:
        """`GPU` if its request wants nothing faster. The CPU counts as `OFFLOAD`, a step that is not worth a move."""
        return SpeedClass.of("offload" if ON_CPU in self.worker.labels else None, self.gpu)

    def is_busy(self, role: Role) -> bool:
        """Returns True for an up-to-date actor that is silent within its `health_time`. All supervisors must agree."""
        is_patient = self.health == SILENT and PATIENT in self.worker.labels
        return is_patient and role.support.knows_patience and not role.replaces(self.revision)

    def slowness(self, role: Role) -> int:
        """Returns the number of faster classes to whose workers it gives way. All supervisors must agree on that."""
        if self.speed is SpeedClass.SMALL_GPU:
            is_agreed = role.support.leaves_small_gpus
        else:
            is_agreed = not role.support.no_moves_on
        return SpeedClass.GPU - self.speed if is_agreed and not role.replaces(self.revision) else 0

    def follow(self, worker: Worker, now: float, *, is_outdated: bool) -> Iterator[SupervisorAction]:
        """Takes the worker's latest row, and yields what has changed."""
        was_suspect, is_suspect, self.worker = self.worker.state == "suspect", worker.state == "suspect", worker
        if is_suspect:
            if not was_suspect:
                yield SupervisorEvent(f"{named(worker)} is suspect; it is replaced if its node is declared dead")
        elif self.serves != (worker.state != "starting"):
            self.serves, self.since = not self.serves, now
            yield SupervisorEvent(f"{named(worker)} is {'ready' if self.serves else 'no longer ready'}")
            if self.serves:
                yield DialWorker(worker)
        elif self.serves and was_suspect:
            yield SupervisorEvent(f"{named(worker)} is back")
        self.has_served = self.has_served or self.serves or worker.labels.get(SERVED) is True
        is_healthy = self.serves and not is_suspect and UNCHECKED not in worker.labels
        self.is_proven = self.is_proven or (is_healthy and now >= self.since + PROVEN_SECONDS)
        # Advice on an earlier command would read as if the corrected one had the same mistake.
        if not is_outdated and (advice := text_label(worker.labels, ADVICE)) not in ("", self.advice):
            self.advice = advice
            yield setback(f"{named(worker)} {advice}", is_warning=True)
        if not is_outdated and (symptom := text_label(worker.labels, SYMPTOM)) not in ("", self.symptom):
            self.symptom = symptom
            yield SupervisorEvent(f"{named(worker)} {symptom}")
        before, self.retires_for = self.retires_for, self._cause_to_retire(now)
        if self.retires_for is not None and before is None:
            yield SupervisorEvent(f"{named(worker)} will be replaced: {self.retires_for.value}")

    def follow_use(self, now: float, *, is_used: bool) -> None:
        if self.serves and not is_used:
            self.was_unused = True
        elif self.serves and (self.was_unused or now >= self.since + _FIRST_REQUEST_SECONDS):
            self.is_used_again = True

    def _cause_to_retire(self, now: float) -> Cause | None:
        if self.worker.draining:
            return Cause.DRAIN
        is_long_silent = self.health == SILENT and now >= self.since + _SILENT_SECONDS
        if self.health == OVERDUE or (is_long_silent and PATIENT not in self.worker.labels):
            return Cause.UNHEALTHY
        return _TROUBLES.get(text_label(self.worker.labels, TROUBLE))


class WorkerSets(NamedTuple):
    """Each worker is in exactly one set. `reconciler` says what happens to each set."""

    stopping: list[ObservedWorker]
    late: list[ObservedWorker]
    retiring: list[ObservedWorker]
    outdated: list[ObservedWorker]
    current: list[ObservedWorker]

    @classmethod
    def of(cls, workers: Iterable[ObservedWorker], role: Role, start_seconds: float, now: float) -> WorkerSets:
        sets = cls([], [], [], [], [])
        for observed in workers:
            if observed.stop_sent_at is not None:
                sets.stopping.append(observed)
            elif observed.worker.state == "starting" and not observed.health and now >= observed.since + start_seconds:
                sets.late.append(observed)
            elif observed.retires_for is not None:
                sets.retiring.append(observed)
            elif role.replaces(observed.revision):
                sets.outdated.append(observed)
            else:
                sets.current.append(observed)
        return sets

    @property
    def counted(self) -> list[ObservedWorker]:
        return self.outdated + self.current

    @property
    def serving(self) -> list[ObservedWorker]:
        return [observed for observed in self.retiring + self.counted if observed.serves]

    @property
    def loading(self) -> list[ObservedWorker]:
        return [observed for observed in self.counted if not observed.has_served]

    def needless(self, role: Role) -> dict[ObservedWorker, Cause]:
        """Returns the workers without which the count is still met, and those that break anti-affinity."""
        counted = self.counted
        if (extra := self._extra(role)) is not None:
            counted.remove(extra)
        if not self.outdated:  # the same holds for a move's worker
            slowest = max((observed.slowness(role) for observed in counted), default=0)
            counted = [observed for observed in counted if observed.is_proven or observed.slowness(role) == slowest]
        conflicting = self._conflicting(counted, role)
        counted = [observed for observed in counted if observed not in conflicting]
        retiring = [observed for observed in self.retiring if observed not in conflicting]
        surplus = first_to_stop(counted, role, len(counted) - role.count)
        leaving = {*surplus, *conflicting}
        staying = [observed for observed in self.counted if observed.serves and observed not in leaving]
        lacking = max(0, role.count - len(staying))
        replaced = first_to_stop(retiring, role, len(retiring) - lacking, beside=staying)
        causes = {observed: self._cause(observed, role) for observed in surplus + replaced}
        causes |= {observed: observed.retires_for or Cause.SHARES_DOMAIN for observed in conflicting}
        return {observed: cause for observed, cause in causes.items() if not role.is_newer(observed.revision)}

    def _conflicting(self, counted: Sequence[ObservedWorker], role: Role) -> list[ObservedWorker]:
        """Returns all but the best worker of each anti-affinity domain. Those of other commands await an update."""
        if not role.shares_rules:
            return []
        by_domain = defaultdict[str, list[ObservedWorker]](list)
        for observed in counted:
            if observed.site.anti_affinity and role.is_like_own(observed.revision):
                by_domain[observed.site.anti_affinity].append(observed)
        conflicting: list[ObservedWorker] = []
        for domain, workers in by_domain.items():
            *others, best = first_to_stop(workers, role, len(workers))
            conflicting += others
            if best.serves:
                conflicting += (observed for observed in self.retiring if observed.site.anti_affinity == domain)
        return conflicting

    def _cause(self, observed: ObservedWorker, role: Role) -> Cause:
        if observed in self.outdated:
            return Cause.OUTDATED
        slow = Cause.ON_SMALL_GPU if observed.speed is SpeedClass.SMALL_GPU else Cause.ON_CPU
        return observed.retires_for or (slow if observed.serves and observed.slowness(role) else Cause.SURPLUS)

    def _extra(self, role: Role) -> ObservedWorker | None:
        """Returns an update's worker above the count. It is no surplus, and makes none until it has proven itself."""
        oldest = min((role.rank(observed.revision) for observed in self.outdated), default=role.revision.rank)
        new = [observed for observed in self.current if self.outdated or role.is_newer(observed.revision)]
        overtaken = [
            observed for observed in self.outdated if observed.serves and role.rank(observed.revision) > oldest
        ]
        unproven = [observed for observed in new + overtaken if not observed.is_proven]
        return first_to_stop(unproven, role, len(unproven))[-1] if unproven else None


def sites_of(workers: Iterable[ObservedWorker]) -> dict[str, NodeSite]:
    return {observed.worker.node_id: observed.site for observed in workers}


def occupancy_of(workers: Sequence[ObservedWorker], other_sites: Mapping[str, NodeSite]) -> Occupancy:
    """Counts these workers. The result can also judge the nodes of `other_sites`."""
    return Occupancy((observed.worker.node_id for observed in workers), {**other_sites, **sites_of(workers)})


def first_to_stop(
    workers: Sequence[ObservedWorker], role: Role, number: int, beside: Sequence[ObservedWorker] = ()
) -> list[ObservedWorker]:
    """Returns the `number` workers that are worth least. All supervisors must choose the same ones within a revision.

    First come those that do not serve, then older revisions, then fallbacks, then actors that give way after a
    partition, then those in the fullest domain, on the least preferred node and on the fullest node, and then the
    youngest. Under placement rules, the workers `beside` them count towards how full a place is.

    `started` is stamped once, by the worker's agent, so wrong clocks cannot make two supervisors disagree.
    """
    left, chosen = list(workers), list[ObservedWorker]()
    if role.shares_rules:
        occupancy = occupancy_of([*workers, *beside], {})
    else:
        occupancy = Occupancy((observed.worker.node_id for observed in workers), {})
    giving_way = _giving_way(workers) if role.support.knows_successors else {}

    def order(observed: ObservedWorker) -> tuple[bool, bool, int, int, float, int, Crowding, int, int, str, str]:
        worker = observed.worker
        # A changed count is a new revision too, but that must not spoil the spread of equal workers.
        is_own = role.is_like_own(observed.revision) and not role.is_newer(observed.revision)
        revision, _ = role.rank(role.revision if is_own else observed.revision)
        age = worker.started or 0, worker.node_id, worker.instance
        is_useful = observed.serves or observed.is_busy(role)
        slowness = observed.slowness(role)
        is_spread_first = observed.gpu is NodeGpu.SMALL_APU and observed.speed is SpeedClass.SMALL_GPU
        worth = not is_useful, role.replaces(observed.revision), -revision, 0 if is_spread_first else slowness
        place = occupancy.conflicts(worker.node_id), occupancy.crowding(worker.node_id)
        return *worth, giving_way.get(observed, -math.inf), *place, slowness, *age

    while left and len(chosen) < number:
        chosen.append(max(left, key=order))
        left.remove(chosen[-1])
        occupancy.add(chosen[-1].worker.node_id, -1)
    return chosen


def _giving_way(workers: Sequence[ObservedWorker]) -> dict[ObservedWorker, float]:
    """Ranks the actors whose state is probably not the one that callers have seen. The highest stops first.

    Those with a serving successor come first. Then come those that began on the smaller side of a partition, youngest
    first, because an older one may have served everybody since an earlier partition.
    """
    replaced_until: dict[str, int] = {}
    for word in (
        word for observed in workers if observed.serves for word in text_label(observed.worker.labels, FOLLOWS).split()
    ):
        node, _, started = word.partition(":")
        if started.isdecimal():
            replaced_until[node] = max(int(started), replaced_until.get(node, 0))
    ranks: dict[ObservedWorker, float] = {}
    for observed in workers:
        started = observed.worker.started or 0
        if started <= replaced_until.get(observed.worker.node_id[:NODE_DIGITS], -math.inf):
            ranks[observed] = math.inf
        elif observed.worker.labels.get(FOLLOWS) == IN_MINORITY:
            ranks[observed] = started
    return ranks
