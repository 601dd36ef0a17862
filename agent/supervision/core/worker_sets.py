"""Tracks each worker's state over time, groups the workers by what must happen to them, and picks those to stop."""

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
from .events import SupervisorAction, SupervisorEvent, describe_worker, failure_event
from .node_order import CrowdingKey, WorkerDistribution
from .roles import SupervisorRole
from .values import NO_TOPOLOGY, NodeTopology, ProbeWorker, Revision, StopCause

if TYPE_CHECKING:
    from ...client.values import Worker

# Seconds for which a worker must stay ready to count as stable. That rules out a crash on the first request.
MIN_READY_SECONDS = 10.0
# Seconds after which a worker that is reported as unresponsive gets a replacement. The report itself comes only after
# the worker has not responded to its health check for 10 s.
_REPLACE_SILENT_AFTER_SECONDS = 20.0
# Seconds of uninterrupted use after which an on-demand worker is assumed to have had more than one request. Proxies
# report only whether a service is in use, and not how many requests it gets.
_FIRST_REQUEST_SECONDS = 60.0
_CAUSE_BY_TROUBLE_LABEL = {FAULTY_GPU: StopCause.FAULTY_GPU, NEAR_LIMIT: StopCause.TIME_LIMIT}


@dataclass(eq=False)
class ObservedWorker:
    """A listed worker, together with the history and the timers that this supervisor keeps for it."""

    worker: Worker
    """The worker as it is listed in the latest view of the cluster."""
    revision: Revision
    state_since: float
    """The time at which the worker was first listed, or at which `is_serving` last changed."""
    is_serving: bool = False
    """True if the worker was ready or draining when its node last responded."""
    has_served: bool = False
    """True if the worker has ever been ready."""
    is_stable: bool = False
    """True once the worker has been ready for 10 s in a row. It stays True if the worker becomes unhealthy later."""
    retirement_cause: StopCause | None = None
    """The reason why the worker needs a replacement, such as a draining node; None if it needs none."""
    logged_advice: str = ""
    """The last logged hint about why the worker does not become ready. It is kept to avoid logging the hint twice."""
    logged_symptom: str = ""
    """The last logged finding of the starting worker's health check. It is kept to avoid logging the finding twice."""
    surplus_since: float | None = None
    """The time since which the service has had enough workers without this one; None while the worker is needed."""
    stop_sent_at: float | None = None
    """The time at which this supervisor last told the worker to stop, or learned that the worker's job had failed."""
    is_handed_over: bool = False
    """True if this supervisor reserved the worker's resources, and handed them to another process, such as an actor.

    If such a worker fails, neither an exception nor a failed job reports that.
    """
    start_number: int | None = None
    """The number of the `StartWorker` action that launched the worker; None for another supervisor's or command's."""
    was_idle: bool = False
    """True if this on-demand worker has at some time been ready while it had no request."""
    has_repeat_use: bool = False
    """True if this on-demand worker has had a further request after the one for which it was started."""
    gpu: NodeGpu | None = None
    """The kind of GPU on the worker's node. It is set only if the service prefers fast GPUs."""
    topology: NodeTopology = NO_TOPOLOGY
    """The failure domains and the preference score of the worker's node, as of the latest view."""

    @property
    def health_problem(self) -> str:
        """The way in which the worker fails its health check: `SILENT`, `FAILING` or `OVERDUE`; "" if it does not."""
        return "" if self.is_serving else text_label(self.worker.labels, HEALTH)

    @property
    def speed(self) -> SpeedClass:
        """The class of the worker's hardware. It is `GPU` for any worker that would not prefer faster hardware.

        A worker that runs entirely on the CPU counts as `OFFLOAD`, because partial GPU offload is not worth a move.
        """
        return SpeedClass.from_run_mode("offload" if ON_CPU in self.worker.labels else None, self.gpu)

    def is_busy_actor(self, role: SupervisorRole) -> bool:
        """Returns True for an up-to-date actor that does not respond, but is still within its own `health_time`.

        It always returns False while some supervisor's release lacks this rule, so that all rank the workers alike.
        """
        is_patient = self.health_problem == SILENT and PATIENT in self.worker.labels
        return (
            is_patient and role.common_features.ranks_busy_actors_as_serving and not role.should_replace(self.revision)
        )

    def slowness_rank(self, role: SupervisorRole) -> int:
        """Returns how many speed classes the worker's hardware is below a fast GPU. Slower workers are stopped first.

        It returns 0 for an outdated worker, and if some supervisor of the service would not rank this worker by speed.
        """
        if self.speed is SpeedClass.SMALL_GPU:
            is_agreed = role.common_features.moves_off_small_gpus
        else:
            is_agreed = not role.common_features.node_lacking_moves
        return SpeedClass.GPU - self.speed if is_agreed and not role.should_replace(self.revision) else 0

    def update_from_listing(self, worker: Worker, now: float, *, is_outdated: bool) -> Iterator[SupervisorAction]:
        """Updates this record from the worker's latest listing, and yields log events and actions for the changes."""
        was_suspect, is_suspect, self.worker = self.worker.state == "suspect", worker.state == "suspect", worker
        if is_suspect:
            if not was_suspect:
                yield SupervisorEvent(
                    f"{describe_worker(worker)} is suspect; it is replaced if its node is declared dead"
                )
        elif self.is_serving != (worker.state != "starting"):
            self.is_serving, self.state_since = not self.is_serving, now
            yield SupervisorEvent(f"{describe_worker(worker)} is {'ready' if self.is_serving else 'no longer ready'}")
            if self.is_serving:
                yield ProbeWorker(worker)
        elif self.is_serving and was_suspect:
            yield SupervisorEvent(f"{describe_worker(worker)} is back")
        self.has_served = self.has_served or self.is_serving or worker.labels.get(SERVED) is True
        is_healthy = self.is_serving and not is_suspect and UNCHECKED not in worker.labels
        self.is_stable = self.is_stable or (is_healthy and now >= self.state_since + MIN_READY_SECONDS)
        # Advice on an earlier command would read as if the corrected one had the same mistake.
        if not is_outdated and (advice := text_label(worker.labels, ADVICE)) not in ("", self.logged_advice):
            self.logged_advice = advice
            yield failure_event(f"{describe_worker(worker)} {advice}", is_warning=True)
        if not is_outdated and (symptom := text_label(worker.labels, SYMPTOM)) not in ("", self.logged_symptom):
            self.logged_symptom = symptom
            yield SupervisorEvent(f"{describe_worker(worker)} {symptom}")
        before, self.retirement_cause = self.retirement_cause, self._find_retirement_cause(now)
        if self.retirement_cause is not None and before is None:
            yield SupervisorEvent(f"{describe_worker(worker)} will be replaced: {self.retirement_cause.value}")

    def record_usage(self, now: float, *, has_requests: bool) -> None:
        """Detects whether an on-demand worker is used again after the request for which it was started."""
        if self.is_serving and not has_requests:
            self.was_idle = True
        elif self.is_serving and (self.was_idle or now >= self.state_since + _FIRST_REQUEST_SECONDS):
            self.has_repeat_use = True

    def _find_retirement_cause(self, now: float) -> StopCause | None:
        if self.worker.draining:
            return StopCause.DRAIN
        is_long_silent = self.health_problem == SILENT and now >= self.state_since + _REPLACE_SILENT_AFTER_SECONDS
        if self.health_problem == OVERDUE or (is_long_silent and PATIENT not in self.worker.labels):
            return StopCause.UNHEALTHY
        return _CAUSE_BY_TROUBLE_LABEL.get(text_label(self.worker.labels, TROUBLE))


class WorkerSets(NamedTuple):
    """A service's workers, grouped by what the supervisor must do with them. Each worker is in exactly one list."""

    stopping: list[ObservedWorker]
    """The workers that have been told to stop, but are still listed."""
    timed_out: list[ObservedWorker]
    """The workers that have not become ready within the start timeout."""
    retiring: list[ObservedWorker]
    """The workers that need a replacement, for example because their node is draining or they are unhealthy."""
    outdated: list[ObservedWorker]
    """The workers of another revision, which a rolling update will replace."""
    current: list[ObservedWorker]
    """The up-to-date workers that belong to no other set. They may be ready, or still loading."""

    @classmethod
    def classify(
        cls, workers: Iterable[ObservedWorker], role: SupervisorRole, start_timeout_s: float, now: float
    ) -> WorkerSets:
        """Puts each worker into the first set whose condition it meets."""
        sets = cls([], [], [], [], [])
        for observed in workers:
            if observed.stop_sent_at is not None:
                sets.stopping.append(observed)
            elif (
                observed.worker.state == "starting"
                and not observed.health_problem
                and now >= observed.state_since + start_timeout_s
            ):
                sets.timed_out.append(observed)
            elif observed.retirement_cause is not None:
                sets.retiring.append(observed)
            elif role.should_replace(observed.revision):
                sets.outdated.append(observed)
            else:
                sets.current.append(observed)
        return sets

    @property
    def replicas(self) -> list[ObservedWorker]:
        """The workers that count towards the wanted number of workers: the outdated and the current ones."""
        return self.outdated + self.current

    @property
    def serving(self) -> list[ObservedWorker]:
        """The workers that can handle requests, and have not been told to stop."""
        return [observed for observed in self.retiring + self.replicas if observed.is_serving]

    @property
    def loading(self) -> list[ObservedWorker]:
        """The outdated and current workers that are still starting up, and have never been ready."""
        return [observed for observed in self.replicas if not observed.has_served]

    def surplus_workers(self, role: SupervisorRole) -> dict[ObservedWorker, StopCause]:
        """Returns the workers that the service does not need, or that break anti-affinity, each with the stop cause."""
        counted = self.replicas
        if (extra := self._surge_worker(role)) is not None:
            counted.remove(extra)
        if not self.outdated:  # the same holds for a move's worker
            slowest = max((observed.slowness_rank(role) for observed in counted), default=0)
            counted = [
                observed for observed in counted if observed.is_stable or observed.slowness_rank(role) == slowest
            ]
        conflicting = self._anti_affinity_violators(counted, role)
        counted = [observed for observed in counted if observed not in conflicting]
        retiring = [observed for observed in self.retiring if observed not in conflicting]
        surplus = choose_workers_to_stop(counted, role, len(counted) - role.count)
        leaving = {*surplus, *conflicting}
        staying = [observed for observed in self.replicas if observed.is_serving and observed not in leaving]
        lacking = max(0, role.count - len(staying))
        replaced = choose_workers_to_stop(retiring, role, len(retiring) - lacking, other_workers=staying)
        causes = {observed: self._stop_cause(observed, role) for observed in surplus + replaced}
        causes |= {observed: observed.retirement_cause or StopCause.SHARES_DOMAIN for observed in conflicting}
        return {observed: cause for observed, cause in causes.items() if not role.is_newer_than_own(observed.revision)}

    def _anti_affinity_violators(
        self, replicas: Sequence[ObservedWorker], role: SupervisorRole
    ) -> list[ObservedWorker]:
        """Returns the workers to stop so that each anti-affinity domain, such as a rack, keeps only its best worker.

        It ignores replicas that run another command, because replacing those is the task of a rolling update.
        """
        if not role.all_share_placement_rules:
            return []
        by_domain = defaultdict[str, list[ObservedWorker]](list)
        for observed in replicas:
            if observed.topology.anti_affinity_domain and role.matches_own_revision(observed.revision):
                by_domain[observed.topology.anti_affinity_domain].append(observed)
        conflicting: list[ObservedWorker] = []
        for domain, workers in by_domain.items():
            *others, best = choose_workers_to_stop(workers, role, len(workers))
            conflicting += others
            if best.is_serving:
                conflicting += (
                    observed for observed in self.retiring if observed.topology.anti_affinity_domain == domain
                )
        return conflicting

    def _stop_cause(self, observed: ObservedWorker, role: SupervisorRole) -> StopCause:
        """Returns the most specific reason why a surplus worker is stopped."""
        if observed in self.outdated:
            return StopCause.OUTDATED
        slow = StopCause.ON_SMALL_GPU if observed.speed is SpeedClass.SMALL_GPU else StopCause.ON_CPU
        return observed.retirement_cause or (
            slow if observed.is_serving and observed.slowness_rank(role) else StopCause.SURPLUS
        )

    def _surge_worker(self, role: SupervisorRole) -> ObservedWorker | None:
        """Returns the extra worker that a rolling update has started above the count, unless that worker is stable.

        If several workers qualify, it returns the most valuable one. If none does, it returns None.
        """
        oldest = min((role.effective_rank(observed.revision) for observed in self.outdated), default=role.revision.rank)
        new = [observed for observed in self.current if self.outdated or role.is_newer_than_own(observed.revision)]
        overtaken = [
            observed
            for observed in self.outdated
            if observed.is_serving and role.effective_rank(observed.revision) > oldest
        ]
        unproven = [observed for observed in new + overtaken if not observed.is_stable]
        return choose_workers_to_stop(unproven, role, len(unproven))[-1] if unproven else None


def topology_by_node(workers: Iterable[ObservedWorker]) -> dict[str, NodeTopology]:
    return {observed.worker.node_id: observed.topology for observed in workers}


def distribution_of(
    workers: Sequence[ObservedWorker], other_topology: Mapping[str, NodeTopology]
) -> WorkerDistribution:
    """Counts the workers per node and per failure domain.

    `other_topology` gives the failure domains of further nodes, so that the result can rank those nodes too.
    """
    return WorkerDistribution(
        (observed.worker.node_id for observed in workers), {**other_topology, **topology_by_node(workers)}
    )


def choose_workers_to_stop(
    workers: Sequence[ObservedWorker], role: SupervisorRole, count: int, other_workers: Sequence[ObservedWorker] = ()
) -> list[ObservedWorker]:
    """Returns the `count` least valuable workers, the least valuable first. `_stop_priority` defines the order.

    `other_workers` are never chosen, but under placement rules they add to how crowded a node or rack is.
    """
    left, chosen = list(workers), list[ObservedWorker]()
    if role.all_share_placement_rules:
        occupancy = distribution_of([*workers, *other_workers], {})
    else:
        occupancy = WorkerDistribution((observed.worker.node_id for observed in workers), {})
    giving_way = _rank_superseded_actors(workers) if role.common_features.stops_superseded_actors_first else {}

    def order(observed: ObservedWorker) -> tuple[bool, bool, int, int, float, int, CrowdingKey, int, int, str, str]:
        worker = observed.worker
        # A changed count is a new revision too, but that must not spoil the spread of equal workers.
        is_own = role.matches_own_revision(observed.revision) and not role.is_newer_than_own(observed.revision)
        revision, _ = role.effective_rank(role.revision if is_own else observed.revision)
        age = worker.started or 0, worker.node_id, worker.instance
        is_useful = observed.is_serving or observed.is_busy_actor(role)
        slowness = observed.slowness_rank(role)
        is_spread_first = observed.gpu is NodeGpu.SMALL_APU and observed.speed is SpeedClass.SMALL_GPU
        worth = not is_useful, role.should_replace(observed.revision), -revision, 0 if is_spread_first else slowness
        place = occupancy.anti_affinity_conflicts(worker.node_id), occupancy.crowding_key(worker.node_id)
        return *worth, giving_way.get(observed, -math.inf), *place, slowness, *age

    while left and len(chosen) < count:
        chosen.append(max(left, key=order))
        left.remove(chosen[-1])
        occupancy.add_workers(chosen[-1].worker.node_id, -1)
    return chosen


def _rank_superseded_actors(workers: Sequence[ObservedWorker]) -> dict[ObservedWorker, float]:
    """Ranks the actors whose state is probably stale after a network partition. The highest rank is stopped first.

    Actors that are not in the result have no sign of stale state.
    """
    replaced_until: dict[str, int] = {}
    for word in (
        word
        for observed in workers
        if observed.is_serving
        for word in text_label(observed.worker.labels, FOLLOWS).split()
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
