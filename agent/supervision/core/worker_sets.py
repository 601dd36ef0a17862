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
    RESPREADS,
    SERVED,
    SILENT,
    SYMPTOM,
    TROUBLE,
    UNCHECKED,
    get_text_label,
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
    """True if the worker runs in another process, such as an actor, on resources that this supervisor has reserved.

    Such a worker has no job, and raises no exception here, so nothing reports its failure.
    """
    start_number: int | None = None
    """The number of the `StartWorker` action that launched the worker.

    It is None if the worker matches no start of this supervisor, or runs another command.
    """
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
        return "" if self.is_serving else get_text_label(self.worker.labels, HEALTH)

    @property
    def speed(self) -> SpeedClass:
        """How fast the worker's hardware is. A worker that would not prefer faster hardware counts as `GPU`.

        A worker on the CPU counts as `OFFLOAD` (partly on a GPU), because a partial offload is not worth a move.
        """
        run_mode = "offload" if ON_CPU in self.worker.labels else None
        return SpeedClass.from_run_mode(run_mode, self.gpu)

    def is_unresponsive_within_health_time(self, role: SupervisorRole) -> bool:
        """Returns True for an up-to-date actor that does not respond, but whose health timeout has not yet passed."""
        is_within_health_time = self.health_problem == SILENT and PATIENT in self.worker.labels
        return is_within_health_time and not role.should_replace(self.revision)

    def slowness_rank(self, role: SupervisorRole) -> int:
        """Returns how many speed classes the worker's hardware is below a fast GPU. Slower workers are stopped first.

        It returns 0 for an outdated worker, and if some supervisor of the service would not rank this worker by speed.
        """
        all_rank_by_speed = self.speed is not SpeedClass.SMALL_GPU or role.all_leave_small_gpus
        if not all_rank_by_speed or role.should_replace(self.revision):
            return 0
        return SpeedClass.GPU - self.speed

    def update_from_listing(self, worker: Worker, now: float, *, is_outdated: bool) -> Iterator[SupervisorAction]:
        """Updates this record from the worker's latest listing, and yields log events and actions for the changes."""
        was_suspect = self.worker.state == "suspect"
        self.worker = worker
        yield from self._update_readiness(now, was_suspect=was_suspect)
        self._update_track_record(now)

        # Do not log an outdated worker's problems. The user would think that the corrected command has them too.
        if not is_outdated:
            yield from self._report_new_diagnoses()

        previous_cause = self.retirement_cause
        self.retirement_cause = self._find_retirement_cause(now)
        if self.retirement_cause is not None and previous_cause is None:
            yield SupervisorEvent(f"{describe_worker(worker)} will be replaced: {self.retirement_cause.value}")

    def _update_readiness(self, now: float, *, was_suspect: bool) -> Iterator[SupervisorAction]:
        """Updates `is_serving` from the worker's state in the cluster's list of workers.

        It yields a log event if that state has changed, and a connectivity probe if the worker has become ready. A
        worker is suspect while gossip suspects that its node is dead.
        """
        worker = self.worker
        is_suspect = worker.state == "suspect"
        is_listed_as_serving = worker.state != "starting"
        if is_suspect:
            # Leave `is_serving` unchanged, because the worker's real state is unknown while its node does not respond.
            if not was_suspect:
                text = f"{describe_worker(worker)} is suspect; it is replaced if its node is declared dead"
                yield SupervisorEvent(text)
        elif self.is_serving != is_listed_as_serving:
            self.is_serving = is_listed_as_serving
            self.state_since = now
            if self.is_serving:
                yield SupervisorEvent(f"{describe_worker(worker)} is ready")
                yield ProbeWorker(worker)
            else:
                yield SupervisorEvent(f"{describe_worker(worker)} is no longer ready")
        elif self.is_serving and was_suspect:
            yield SupervisorEvent(f"{describe_worker(worker)} is back")

    def _update_track_record(self, now: float) -> None:
        """Notes if the worker has ever been ready, and if it has been healthy for long enough to count as stable."""
        worker = self.worker
        if self.is_serving or worker.labels.get(SERVED) is True:
            self.has_served = True
        is_healthy = self.is_serving and worker.state != "suspect" and UNCHECKED not in worker.labels
        if is_healthy and now >= self.state_since + MIN_READY_SECONDS:
            self.is_stable = True

    def _report_new_diagnoses(self) -> Iterator[SupervisorAction]:
        """Yields a log event for each new explanation, in the worker's labels, of why the worker is not ready."""
        advice = get_text_label(self.worker.labels, ADVICE)
        if advice and advice != self.logged_advice:
            self.logged_advice = advice
            yield failure_event(f"{describe_worker(self.worker)} {advice}", is_warning=True)
        symptom = get_text_label(self.worker.labels, SYMPTOM)
        if symptom and symptom != self.logged_symptom:
            self.logged_symptom = symptom
            yield SupervisorEvent(f"{describe_worker(self.worker)} {symptom}")

    def record_usage(self, now: float, *, has_requests: bool) -> None:
        """Detects whether an on-demand worker is used again after the request for which it was started."""
        if not self.is_serving:
            return
        if not has_requests:
            self.was_idle = True
        elif self.was_idle or now >= self.state_since + _FIRST_REQUEST_SECONDS:
            self.has_repeat_use = True

    def _find_retirement_cause(self, now: float) -> StopCause | None:
        if self.worker.draining:
            return StopCause.DRAIN
        is_long_silent = self.health_problem == SILENT and now >= self.state_since + _REPLACE_SILENT_AFTER_SECONDS
        has_own_health_time = PATIENT in self.worker.labels
        if self.health_problem == OVERDUE or (is_long_silent and not has_own_health_time):
            return StopCause.UNHEALTHY
        return _CAUSE_BY_TROUBLE_LABEL.get(get_text_label(self.worker.labels, TROUBLE))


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
        """Groups a service's workers by what the supervisor must do with them. The first match wins."""
        sets = cls(stopping=[], timed_out=[], retiring=[], outdated=[], current=[])
        for observed in workers:
            # An unhealthy worker is also listed as "starting", but the start timeout does not apply to it.
            is_starting_up = observed.worker.state == "starting" and not observed.health_problem
            if observed.stop_sent_at is not None:
                sets.stopping.append(observed)
            elif is_starting_up and now >= observed.state_since + start_timeout_s:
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
        replicas = self._replicas_without_unstable_replacements(role)

        # 1. Workers that break anti-affinity must stop, even if too few workers are left.
        violators = self._anti_affinity_violators(replicas, role)
        replicas = [observed for observed in replicas if observed not in violators]
        retiring = [observed for observed in self.retiring if observed not in violators]

        # 2. If there are more workers than the service wants, the least valuable ones must stop.
        above_count = choose_workers_to_stop(replicas, role, len(replicas) - role.count)

        # 3. Retiring workers, such as those on a draining node, must stop too. But keep as many as are needed to serve
        #    requests until their replacements are ready.
        leaving = {*above_count, *violators}
        staying = [observed for observed in self.replicas if observed.is_serving and observed not in leaving]
        still_needed = max(0, role.count - len(staying))
        replaced = choose_workers_to_stop(retiring, role, len(retiring) - still_needed, other_workers=staying)

        causes = {observed: self._stop_cause(observed, role) for observed in above_count + replaced}
        causes |= {observed: observed.retirement_cause or StopCause.SHARES_DOMAIN for observed in violators}
        # A supervisor never stops a surplus worker whose revision is newer than the supervisor's own.
        return {observed: cause for observed, cause in causes.items() if not role.is_newer_than_own(observed.revision)}

    def _replicas_without_unstable_replacements(self, role: SupervisorRole) -> list[ObservedWorker]:
        """Returns the workers that count towards the wanted number, without replacements that are not yet stable.

        If such a replacement counted, either it or the worker that it replaces would be stopped as surplus too early.
        """
        replicas = self.replicas

        # Omit the extra worker that a rolling update has started.
        surge_worker = self._unstable_extra_worker_of_update(role)
        if surge_worker is not None:
            replicas.remove(surge_worker)
        if self.outdated:
            # An update is running, and no worker is moved to a faster GPU during an update.
            return replicas

        # Omit a worker that is to take the place of one in a crowded domain, until it is stable.
        replicas = [observed for observed in replicas if observed.is_stable or RESPREADS not in observed.worker.labels]

        # Omit a new worker on a fast GPU that is meant to replace one on slower hardware, until it is stable.
        slowest_rank = max((observed.slowness_rank(role) for observed in replicas), default=0)
        return [observed for observed in replicas if observed.is_stable or observed.slowness_rank(role) == slowest_rank]

    def _anti_affinity_violators(
        self, replicas: Sequence[ObservedWorker], role: SupervisorRole
    ) -> list[ObservedWorker]:
        """Returns the workers to stop so that each anti-affinity domain, such as a rack, keeps only its best worker.

        It ignores replicas that run another command, because replacing those is the task of a rolling update.
        """
        if not role.all_share_placement_rules:
            return []
        workers_by_domain = defaultdict[str, list[ObservedWorker]](list)
        for observed in replicas:
            if observed.topology.anti_affinity_domain and role.matches_own_revision(observed.revision):
                workers_by_domain[observed.topology.anti_affinity_domain].append(observed)

        violators: list[ObservedWorker] = []
        for domain, workers in workers_by_domain.items():
            worst_first = choose_workers_to_stop(workers, role, len(workers))
            *others, best = worst_first
            violators += others
            # A worker that is being replaced may share the domain with its replacement until the replacement serves.
            if best.is_serving:
                violators += (old for old in self.retiring if old.topology.anti_affinity_domain == domain)
        return violators

    def _stop_cause(self, observed: ObservedWorker, role: SupervisorRole) -> StopCause:
        """Returns the most specific reason why a surplus worker is stopped."""
        if observed in self.outdated:
            return StopCause.OUTDATED
        if observed.retirement_cause:
            return observed.retirement_cause
        if observed.is_serving and observed.slowness_rank(role):
            return StopCause.ON_SMALL_GPU if observed.speed is SpeedClass.SMALL_GPU else StopCause.ON_CPU
        return StopCause.SURPLUS

    def _unstable_extra_worker_of_update(self, role: SupervisorRole) -> ObservedWorker | None:
        """Finds the extra worker that a rolling update has launched to replace an old one, if it is not yet stable.

        The caller must not stop that worker as surplus. If there are several, it returns the most valuable one.
        """
        replacements = self._new_workers_of_running_update(role) + self._new_workers_of_interrupted_update(role)
        candidates = [observed for observed in replacements if not observed.is_stable]
        if not candidates:
            return None
        worst_first = choose_workers_to_stop(candidates, role, len(candidates))
        return worst_first[-1]

    def _new_workers_of_running_update(self, role: SupervisorRole) -> list[ObservedWorker]:
        """Returns the new workers of this supervisor's update, or if it has none, of a newer supervisor's update."""
        if self.outdated:
            return self.current
        return [observed for observed in self.current if role.is_newer_than_own(observed.revision)]

    def _new_workers_of_interrupted_update(self, role: SupervisorRole) -> list[ObservedWorker]:
        """Returns the serving workers of revision 2, if an update to 3 began before that from 1 to 2 had finished."""
        ranks = {observed: role.rank_with_aborted_lowest(observed.revision) for observed in self.outdated}
        oldest_rank = min(ranks.values(), default=role.revision.rank)
        return [observed for observed, rank in ranks.items() if observed.is_serving and rank > oldest_rank]


def topology_by_node(workers: Iterable[ObservedWorker]) -> dict[str, NodeTopology]:
    return {observed.worker.node_id: observed.topology for observed in workers}


def distribution_of(
    workers: Sequence[ObservedWorker], other_topology: Mapping[str, NodeTopology]
) -> WorkerDistribution:
    """Counts the workers per node and per failure domain.

    `other_topology` gives the failure domains of further nodes, so that the result can rank those nodes too.
    """
    worker_nodes = (observed.worker.node_id for observed in workers)
    return WorkerDistribution(worker_nodes, {**other_topology, **topology_by_node(workers)})


def choose_workers_to_stop(
    workers: Sequence[ObservedWorker], role: SupervisorRole, count: int, other_workers: Sequence[ObservedWorker] = ()
) -> list[ObservedWorker]:
    """Returns the `count` least valuable workers, the least valuable first. `_stop_priority` defines the order.

    `other_workers` are never chosen. With placement rules, they count when comparing how full nodes and racks are.
    """
    if role.all_share_placement_rules:
        distribution = distribution_of([*workers, *other_workers], {})
    else:
        distribution = WorkerDistribution((observed.worker.node_id for observed in workers), {})
    superseded_ranks = _rank_superseded_actors(workers)

    # Choose one worker at a time, because each choice makes its node and its rack less crowded.
    remaining = list(workers)
    chosen: list[ObservedWorker] = []
    while remaining and len(chosen) < count:
        worst = max(remaining, key=lambda observed: _stop_priority(observed, role, distribution, superseded_ranks))
        chosen.append(worst)
        remaining.remove(worst)
        distribution.add_workers(worst.worker.node_id, -1)
    return chosen


def _stop_priority(
    observed: ObservedWorker,
    role: SupervisorRole,
    distribution: WorkerDistribution,
    superseded_ranks: Mapping[ObservedWorker, float],
) -> tuple[bool, bool, int, int, float, int, CrowdingKey, int, int, str, str]:
    """Returns a sort key for stopping workers. The highest key is stopped first, and earlier items weigh more.

    All supervisors with the same revision must compute the same order, or they would stop different workers.
    """
    worker = observed.worker
    is_useful = observed.is_serving or observed.is_unresponsive_within_health_time(role)

    # A small APU (a processor with a built-in GPU) is slow, but an even spread matters more. So compare its slowness
    # only after the spread.
    slowness = observed.slowness_rank(role)
    is_on_small_apu = observed.gpu is NodeGpu.SMALL_APU and observed.speed is SpeedClass.SMALL_GPU
    slowness_before_spread = 0 if is_on_small_apu else slowness

    return (
        # 1. First stop the workers that do not serve requests.
        not is_useful,
        # 2. Then stop outdated workers, beginning with the oldest revision.
        role.should_replace(observed.revision),
        -_revision_number_for_stop_order(observed.revision, role),
        # 3. Then stop the workers on the slowest hardware.
        slowness_before_spread,
        # 4. Then stop the actors that were superseded by another actor during a network partition.
        superseded_ranks.get(observed, -math.inf),
        # 5. Then stop the workers in the fullest failure domain, on the least preferred node, and on the fullest node.
        distribution.anti_affinity_conflicts(worker.node_id),
        distribution.crowding_key(worker.node_id),
        slowness,
        # 6. Finally stop the youngest worker. Its start time is stamped once, by its own agent, so wrong clocks cannot
        #    make two supervisors disagree.
        worker.started or 0,
        worker.node_id,
        worker.instance,
    )


def _revision_number_for_stop_order(revision: Revision, role: SupervisorRole) -> int:
    # Treat all revisions of this supervisor's own command as equally new. They may differ only in the worker count, and
    # stopping the older ones first could leave the workers unevenly spread.
    is_own_command = role.matches_own_revision(revision) and not role.is_newer_than_own(revision)
    number, _ = role.rank_with_aborted_lowest(role.revision if is_own_command else revision)
    return number


def _rank_superseded_actors(workers: Sequence[ObservedWorker]) -> dict[ObservedWorker, float]:
    """Ranks the actors whose state is probably stale after a network partition. The highest rank is stopped first.

    An actor is a stateful worker. If its node is cut off, a replacement starts elsewhere and takes over the clients.
    When the partition heals, the old actor is the one to stop. The result omits actors with no sign of stale state.
    """
    replaced_until = _start_time_of_newest_replaced_actor_by_node(workers)
    ranks: dict[ObservedWorker, float] = {}
    for observed in workers:
        started = observed.worker.started or 0
        node_id_prefix = observed.worker.node_id[:NODE_DIGITS]
        has_serving_replacement = started <= replaced_until.get(node_id_prefix, -math.inf)
        began_in_minority_partition = observed.worker.labels.get(FOLLOWS) == IN_MINORITY
        if has_serving_replacement:
            ranks[observed] = math.inf
        elif began_in_minority_partition:
            # Among actors that began on the minority side of a partition, stop the youngest first. An older one may
            # date from an earlier partition, and have served all clients since.
            ranks[observed] = started
    return ranks


def _start_time_of_newest_replaced_actor_by_node(workers: Sequence[ObservedWorker]) -> dict[str, int]:
    """Returns, for each node, the start time of the newest actor there that a serving worker has replaced.

    Each worker lists the actors that it has replaced in its label `FOLLOWS`, as "NODE:STARTED NODE:STARTED ...". NODE
    is a prefix of a node id, and so is each key of the result.
    """
    latest_start: dict[str, int] = {}
    for observed in workers:
        if not observed.is_serving:
            continue
        for entry in get_text_label(observed.worker.labels, FOLLOWS).split():
            node_id_prefix, _, started = entry.partition(":")
            if started.isdecimal():
                latest_start[node_id_prefix] = max(int(started), latest_start.get(node_id_prefix, 0))
    return latest_start
