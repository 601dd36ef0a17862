"""`RollingUpdate`: paces a rolling update, and decides if its revision is proven or given up. No I/O, and no clock.

Theory of operation
-------------------

An update replaces the outdated workers one *step* at a time. A step begins when every new worker is proven, which it
is after 10 s of being ready. There are two kinds of step:

    surge      Start one worker above the count. Once that is proven, an outdated worker is stopped as a surplus.
    in place   No node is free for the surge, so an outdated worker is stopped first. That opens a `_VacancyTimer`.
               The agent must first have confirmed that the new worker would fit that node once it is free.

So an update takes at most one serving worker away. Four things change independently, and each has its own state:

    the phase       IDLE --an outdated worker--> REPLACING --all replaced and proven--> IDLE; or ABORTED, from either
    the trial       The first new worker is a canary. Its proof ends the trial. Two failed workers, or a gap that no
                    worker fills for 60 s, give the update up. After the trial, nothing gives it up.
    the gap         Open from an in-place stop until the next proof. It also opens when only CPUs are left to try.
    the hardware    `FastGpuAffinity` and `CpuFallbackGuard` in `gpu_affinity` narrow the nodes for the next worker.

Example: the count is 2, and the cluster has the capacity for exactly two workers.

    workers           phase      gap     what happens next
    old old           REPLACING  closed  the surge finds no node for 2 s, so one old worker is stopped
    old               REPLACING  open    a new worker starts in its place. If none can for 60 s, the trial fails
    old new(loading)  REPLACING  open    no step begins. If this worker and the next one crash, the trial fails
    old new           REPLACING  closed  the trial is over, so failures no longer give the update up; the second step
    new new           IDLE       closed  "the update is done"

Only the active supervisor runs an update. One that gives its update up exits, and does not restart the old workers.
"""

from __future__ import annotations

import enum
from collections.abc import Collection

from ....capabilities.support.phrases import pluralise
from .events import ActionOutbox, SupervisorEvent, warning_event
from .gpu_affinity import CPU_REFUSED_MESSAGE, CpuFallbackGuard, FastGpuAffinity
from .roles import SupervisorRole
from .values import GOSSIP_SETTLE_SECONDS, AbortUpdate, FreeNodes, Revision
from .worker_sets import ObservedWorker, WorkerSets, choose_workers_to_stop

# Number of failed workers that end a trial. One failure may be the fault of a node.
_FAILURES_TO_ABORT = 2
# Seconds in which a new worker must take the place of one that was stopped first. The new command may be too large.
_VACANCY_TIMEOUT_SECONDS = 60.0
# Seconds without a free node after which a worker is stopped first although others are missing. Another supervisor may
# just have stopped a worker, whose capacity is free only after its drain and its grace period.
_BELOW_COUNT_WAIT_SECONDS = 180.0


class _UpdatePhase(enum.Enum):
    IDLE = enum.auto()
    REPLACING = enum.auto()
    ABORTED = enum.auto()


class _VacancyTimer:
    """The capacity that a new worker should fill, and for how long nothing has used it."""

    def __init__(self) -> None:
        self._unused_since: float | None = None
        """None while the gap is closed."""

    @property
    def is_running(self) -> bool:
        return self._unused_since is not None

    def restart(self, now: float) -> None:
        """Opens the gap, or restarts the clock of an open one."""
        self._unused_since = now

    def stop(self) -> None:
        self._unused_since = None

    def has_expired(self, now: float) -> bool:
        return self._unused_since is not None and now >= self._unused_since + _VACANCY_TIMEOUT_SECONDS


class RollingUpdate:
    """The update of one supervisor. Without outdated workers it does nothing."""

    def __init__(self, role: SupervisorRole, outbox: ActionOutbox) -> None:
        self._role = role
        self._outbox = outbox
        self._phase = _UpdatePhase.IDLE
        self._vacancy_timer = _VacancyTimer()
        self._cpu_guard = CpuFallbackGuard()
        self._has_refused_cpu = False
        """The guard has turned down a start, which the user is told if the trial fails."""
        self._failure_count = 0
        """The workers of this revision that have failed before their proof."""
        self._stopped_in_place_count = 0
        """The outdated workers that were stopped before their successors."""
        self._last_claim_at = 0.0
        """When a worker of this update last had a claim, or might still get one."""
        self._old_worker_nodes: dict[str, str] = {}
        """By id, the names of the nodes on which outdated workers have served."""
        self.gpu_affinity: FastGpuAffinity = FastGpuAffinity()
        """Each update gets a new one."""
        self.wants_surge: bool = False
        """The next step may begin, with one worker above the count."""

    @property
    def has_canary_failed_twice(self) -> bool:
        return self._role.revision.is_canary and self._failure_count >= _FAILURES_TO_ABORT

    @property
    def is_in_progress(self) -> bool:
        return self._phase is _UpdatePhase.REPLACING and self._role.is_active and not self._role.is_outdated

    @property
    def needs_speed_estimate(self) -> bool:
        """True if the rules of `gpu_affinity` need `FreeNodes.speed` in the next answer."""
        return self.gpu_affinity.is_required or (self._role.revision.is_canary and self._cpu_guard.replaces_gpu_worker)

    def record_worker_failure(self, revision: Revision) -> None:
        """Notes that a worker has failed before its proof."""
        # A standby cannot tell a failure from a stop by the active supervisor.
        if self._role.is_active and self._role.matches_own_revision(revision):
            self._failure_count += 1

    def handle_stable_worker(self) -> None:
        """Notes that a worker of this revision has proven itself."""
        self._vacancy_timer.stop()
        self.gpu_affinity.handle_stable_worker()
        if self._role.revision.is_canary and not self._role.is_aborted:
            self._role.promote_revision()

    def update_from_workers(self, sets: WorkerSets, now: float, *, has_unlisted_claims: bool, may_stop: bool) -> None:
        """Takes the workers of one view.

        `has_unlisted_claims`: a worker that is not listed still holds a claim. `may_stop`: no worker is suspect or
        unreachable.
        """
        all_are_proven = all(observed.is_stable for observed in sets.current)
        may_step = self._role.is_active and may_stop and all_are_proven
        # The gap's clock runs only while its capacity is free, and this supervisor is trying to fill it.
        if self._vacancy_timer.is_running and (has_unlisted_claims or not may_step):
            self._vacancy_timer.restart(now)
        # After its second failure, the update waits until its claims have ended; see `_canary_failure_reason`.
        if has_unlisted_claims or sets.stopping or not self.has_canary_failed_twice:
            self._last_claim_at = now

        if why := self._canary_failure_reason(now):
            self._abort(why)
            return
        self.wants_surge = bool(sets.outdated) and may_step
        if not sets.outdated:
            if all_are_proven:
                self._finish_if_complete()
        elif self._role.is_active:
            self._record_progress(sets.outdated)

        if self.is_in_progress:
            has_failed = self._role.revision.is_canary and self._failure_count > 0
            self.gpu_affinity.update_deficit(
                sets, self._role.count, now, has_failed=has_failed, has_unlisted_claims=has_unlisted_claims
            )
        else:
            self.gpu_affinity = FastGpuAffinity()

    def _canary_failure_reason(self, now: float) -> str:
        """Returns the end of a sentence about the first new worker; "" unless the trial has failed."""
        if not self._role.revision.is_canary:
            return ""
        if self._vacancy_timer.has_expired(now):
            return "could not be started in place of an old worker"
        if self._role.is_aborted:  # in an earlier view, or by another supervisor
            return "failed twice"
        # The earlier command must find the fast GPU free, or the rollback would take a small one.
        if self.gpu_affinity.is_required and now < self._last_claim_at + GOSSIP_SETTLE_SECONDS:
            return ""
        if self.has_canary_failed_twice:
            return "failed twice"
        return ""

    def _record_progress(self, outdated: list[ObservedWorker]) -> None:
        self._phase = _UpdatePhase.REPLACING
        left = pluralise(len(outdated), "worker")
        progress = f"rolling update to revision {self._role.revision.number}: {left} left to replace"
        self._outbox.log_if_changed("update", SupervisorEvent(progress))
        serving = [observed for observed in outdated if observed.is_serving]
        self._old_worker_nodes |= {observed.worker.node_id: observed.worker.node for observed in serving}
        self._cpu_guard.record_old_gpu_nodes(serving)

    def _finish_if_complete(self) -> None:
        if self._phase is not _UpdatePhase.REPLACING:
            return
        if (
            self._role.revision.is_canary or self._vacancy_timer.is_running
        ):  # the last old worker has no proven successor yet
            return
        self._phase = _UpdatePhase.IDLE
        self._outbox.reset_topic("update")
        if not self._role.is_outdated:
            self._outbox.log(f"the update to revision {self._role.revision.number} is done")

    def _abort(self, reason: str) -> None:
        self._role.abort_revision()
        if self._phase is _UpdatePhase.ABORTED:
            return
        self._phase = _UpdatePhase.ABORTED
        if self._has_refused_cpu:
            reason += f": {CPU_REFUSED_MESSAGE}"
        number = self._role.revision.number
        self._outbox.add(warning_event(f"revision {number} has failed: its first worker {reason}"))
        self._outbox.add(AbortUpdate(number, self._stopped_in_place_count))

    def exclude_cpu_fallback(self, free: FreeNodes, failed_nodes: Collection[str], now: float) -> FreeNodes:
        """Applies the `CpuFallbackGuard` to the answer of a search, once the trial has failed on some node."""
        self._cpu_guard.handle_search_result(free)
        if not (self._role.revision.is_canary and failed_nodes):
            return free
        allowed = self._cpu_guard.exclude_cpu_only_nodes(free)
        if allowed is not None:
            return allowed
        self._has_refused_cpu = True
        if (
            not self._vacancy_timer.is_running
        ):  # no GPU may be left for a second failure, so the gap's clock must end the trial
            self._vacancy_timer.restart(now)
        return free._replace(
            names_by_id={}, no_capacity_reason=CPU_REFUSED_MESSAGE, has_busy_node=False, in_place_nodes=()
        )

    def is_blocked_by_failing_nodes(self, failing_nodes: Collection[str]) -> bool:
        """Returns True if new workers fail where an old one served. They would probably fail on the next node too."""
        nodes = " and ".join(name for node_id, name in self._old_worker_nodes.items() if node_id in failing_nodes)
        if not nodes or self._role.revision.is_canary:  # a trial goes on to its second failure
            return False
        advice = "fix the cause, or exclude the node with --avoid"
        text = f"new workers fail on {nodes}, so the remaining old workers keep running; {advice}"
        self._outbox.log_if_changed("held", warning_event(text))
        return True

    def begin_in_place_replacement(
        self, sets: WorkerSets, nodes: Collection[str], waited_s: float, now: float
    ) -> ObservedWorker | None:
        """Begins an in-place step, if it is time for that. Returns the outdated worker on these nodes to stop.

        `waited_s`: for how long the searches have given the same kind of answer.
        """
        candidates = [observed for observed in sets.outdated if observed.worker.node_id in nodes]
        if not candidates:
            return None
        is_short = len(sets.serving) < self._role.count
        if is_short and self._vacancy_timer.is_running:  # the previous step has not brought its worker back yet
            return None
        others = [observed for observed in sets.replicas if observed not in candidates]
        (observed,) = choose_workers_to_stop(candidates, self._role, 1, other_workers=others)
        patience = GOSSIP_SETTLE_SECONDS
        if is_short and observed.is_serving:
            patience = _BELOW_COUNT_WAIT_SECONDS
        if waited_s < patience:
            return None
        if sets.serving == [observed] and not self._role.stops_first:
            self._outbox.add(
                warning_event("has no room for a second worker, so callers will wait until the new one is ready")
            )
        self._vacancy_timer.restart(now)
        self._stopped_in_place_count += 1
        return observed
