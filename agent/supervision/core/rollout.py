"""Paces a rolling update, and decides whether the new revision is promoted or aborted.

Theory of operation
-------------------

An update replaces the outdated workers one *step* at a time. A step begins when every new worker is *stable*, which
means that it has been ready for 10 s. There are two kinds of step:

    surge      Start one worker above the count. Once it is stable, an outdated worker is stopped as surplus.
    in place   No node is free for a surge, so an outdated worker is stopped first. That starts the `_VacancyTimer`.
               The agent must first have confirmed that the new worker would fit once that worker has stopped.

So an update takes at most one serving worker away. Four things change independently, and each has its own state:

    the phase       IDLE --an outdated worker--> REPLACING --all replaced and stable--> IDLE; or ABORTED, from either
    the canary      The revision is a canary until its first worker is stable. Two failed workers, or a vacancy that no
                    worker fills for 60 s, abort a canary. Once the revision is promoted, nothing aborts the update.
    the vacancy     It is open from an in-place stop until the next worker is stable. It also opens when only nodes
                    without a GPU are left to try.
    the hardware    `FastGpuAffinity` and `CpuFallbackGuard` in `gpu_affinity` narrow the nodes for the next worker.

Example: the count is 2, and the cluster has the capacity for exactly two workers.

    workers           phase      vacancy  what happens next
    old old           REPLACING  closed   the surge finds no node for 2 s, so one old worker is stopped
    old               REPLACING  open     a new worker starts in its place. If none can for 60 s, the update is aborted
    old new(loading)  REPLACING  open     no step begins. If this worker and the next one crash, the update is aborted
    old new           REPLACING  closed   the revision is promoted, so failures no longer abort it; the second step
    new new           IDLE       closed   "the update is done"

Only the active supervisor runs an update. If it aborts the update, it exits, and does not restart the old workers.
"""

from __future__ import annotations

import enum
from collections.abc import Collection

from ....capabilities.support.phrases import pluralise
from .events import ActionOutbox, SupervisorEvent, warning_event
from .gpu_affinity import CPU_REFUSED_MESSAGE, CpuFallbackGuard, FastGpuAffinity
from .node_failures import RecentFailures
from .plan_values import UpdateProgress
from .roles import SupervisorRole
from .values import CPU_SPEED, GOSSIP_SETTLE_SECONDS, AbortUpdate, FreeNodes, Revision
from .worker_sets import ObservedWorker, WorkerSets

# Number of failed new workers after which an update is aborted. A single failure may be the fault of its node.
_FAILURES_TO_ABORT = 2
# Seconds within which an update must launch its first new worker, after stopping an old one to make space. Otherwise
# the update is aborted, because the new command may be too large to ever fit.
_VACANCY_TIMEOUT_SECONDS = 60.0


class _UpdatePhase(enum.Enum):
    IDLE = enum.auto()
    REPLACING = enum.auto()
    ABORTED = enum.auto()


class _VacancyTimer:
    """A timeout for launching an update's next worker. It typically starts when an old worker is stopped for it."""

    def __init__(self) -> None:
        self._unused_since: float | None = None
        """The time since which the capacity for the new worker has been unused; None while the timer is stopped."""

    @property
    def is_running(self) -> bool:
        return self._unused_since is not None

    def restart(self, now: float) -> None:
        """Starts the timer from zero, whether or not it is already running."""
        self._unused_since = now

    def stop(self) -> None:
        self._unused_since = None

    def has_expired(self, now: float) -> bool:
        return self._unused_since is not None and now >= self._unused_since + _VACANCY_TIMEOUT_SECONDS


class RollingUpdate:
    """Tracks one supervisor's rolling update: when the next worker may be replaced, and whether it has failed."""

    def __init__(self, role: SupervisorRole, outbox: ActionOutbox) -> None:
        """Sets up the state of a rolling update, which replaces a service's old workers one at a time.

        No update is in progress yet. `role` says which version of the command to roll out. `outbox` collects the log
        entries and actions.
        """
        self._role = role
        self._outbox = outbox
        self._phase = _UpdatePhase.IDLE
        self._vacancy_timer = _VacancyTimer()
        self._cpu_guard = CpuFallbackGuard()
        self._has_refused_cpu = False
        """True if a new worker was kept from falling back to a CPU. If the update fails, its error message says so."""
        self._failure_count = 0
        """The number of workers of the new revision that have failed before they became stable."""
        self._stopped_in_place_count = 0
        """The number of outdated workers that were stopped before their replacements had started."""
        self._last_claim_at = 0.0
        """The time from which an abort is delayed: when the update's failed workers last held resources.

        Until two workers have failed, it follows the current time.
        """
        self._old_worker_nodes: dict[str, str] = {}
        """The names of the nodes on which outdated workers have served requests, by node id."""
        self.gpu_affinity: FastGpuAffinity = FastGpuAffinity()
        """Decides whether the next new worker must wait for a fast GPU. It is reset while no update is in progress."""
        self.wants_surge: bool = False
        """True if the update is ready to replace the next outdated worker, by starting one worker above the count."""

    @property
    def has_canary_failed_twice(self) -> bool:
        return self._role.revision.is_canary and self._failure_count >= _FAILURES_TO_ABORT

    @property
    def is_in_progress(self) -> bool:
        return self._phase is _UpdatePhase.REPLACING and self._role.is_active and not self._role.is_outdated

    @property
    def needs_speed_estimate(self) -> bool:
        """True if the next search for free nodes must also estimate how fast the model would run on them."""
        return self.gpu_affinity.is_required or (self._role.revision.is_canary and self._cpu_guard.replaces_gpu_worker)

    def record_worker_failure(self, revision: Revision) -> None:
        """Counts a worker that has failed before it became stable, if the worker belongs to this update."""
        # A standby counts no failures, because it cannot tell a crash from a stop by the active supervisor.
        if self._role.is_active and self._role.matches_own_revision(revision):
            self._failure_count += 1

    def handle_stable_worker(self) -> None:
        """Records that a new worker has become stable. After the first one, the update cannot be aborted."""
        self._vacancy_timer.stop()
        self.gpu_affinity.handle_stable_worker()
        if self._role.revision.is_canary and not self._role.is_aborted:
            self._role.promote_revision()

    def update_from_workers(self, sets: WorkerSets, now: float, *, has_unlisted_claims: bool, may_stop: bool) -> None:
        """Advances the rolling update: aborts it, finishes it, or lets it replace the next outdated worker.

        `has_unlisted_claims` is True if a stopping or loading worker holds resources without being listed. `may_stop`
        is True if no worker is suspected dead or unreachable.
        """
        are_new_workers_stable = all(observed.is_stable for observed in sets.current)
        may_replace_next = self._role.is_active and may_stop and are_new_workers_stable

        # 1. Abort the update if no new worker is stable yet, and either two have failed or none could launch in time.
        self._update_abort_timers(sets, now, has_unlisted_claims=has_unlisted_claims, may_replace_next=may_replace_next)
        failure_reason = self._canary_failure_reason(now)
        if failure_reason:
            self._abort(failure_reason)
            return

        # 2. While outdated workers remain, ask for one extra worker (a surge) to replace the next of them. Finish the
        #    update when none remains and all new workers are stable.
        self.wants_surge = bool(sets.outdated) and may_replace_next
        if sets.outdated:
            if self._role.is_active:
                self._track_outdated_workers(sets.outdated)
        elif are_new_workers_stable:
            self._finish_if_complete()

        self._update_gpu_affinity(sets, now, has_unlisted_claims=has_unlisted_claims)

    def _update_gpu_affinity(self, sets: WorkerSets, now: float, *, has_unlisted_claims: bool) -> None:
        """Works out whether the update's next worker should get a fast GPU, because an old worker had one."""
        if not self.is_in_progress:
            self.gpu_affinity = FastGpuAffinity()
            return
        has_canary_failed = self._role.revision.is_canary and self._failure_count > 0
        self.gpu_affinity.update_fast_gpu_deficit(sets, self._role.count, has_failed=has_canary_failed)
        if has_unlisted_claims:
            self.gpu_affinity.record_unlisted_claim(now)

    def _update_abort_timers(
        self, sets: WorkerSets, now: float, *, has_unlisted_claims: bool, may_replace_next: bool
    ) -> None:
        """Holds two timers at zero while they should not run: the launch timeout, and the delay before an abort."""
        # Restart the timeout for launching the next worker while that launch is impossible: another worker still holds
        # resources, or no worker may be replaced now.
        if self._vacancy_timer.is_running and (has_unlisted_claims or not may_replace_next):
            self._vacancy_timer.restart(now)
        # Restart the delay before an abort, until two new workers have failed and have released their resources. The
        # delay gives gossip time to show their GPU as free.
        if has_unlisted_claims or sets.stopping or not self.has_canary_failed_twice:
            self._last_claim_at = now

    def _canary_failure_reason(self, now: float) -> str:
        """Returns why a rolling update must be aborted now, as the end of the sentence "its first worker ...", or "".

        An update can be aborted only while it is a canary, which means that none of its workers has become stable.
        """
        if not self._role.revision.is_canary:
            return ""
        if self._vacancy_timer.has_expired(now):
            return "could not be started in place of an old worker"
        # Delay an abort until gossip shows the failed worker's fast GPU as free. Otherwise the rollback would start the
        # previous command on a slow GPU.
        is_gpu_shown_as_taken = self.gpu_affinity.is_required and now < self._last_claim_at + GOSSIP_SETTLE_SECONDS
        is_abort_due = self.has_canary_failed_twice and not is_gpu_shown_as_taken
        # Another supervisor may have seen the failures, and aborted the update already.
        if is_abort_due or self._role.is_aborted:
            return "failed twice"
        return ""

    def _track_outdated_workers(self, outdated: list[ObservedWorker]) -> None:
        """Marks the update as in progress, logs how many workers are left, and records where the old workers serve."""
        self._phase = _UpdatePhase.REPLACING
        remaining = pluralise(len(outdated), "worker")
        progress = f"rolling update to revision {self._role.revision.number}: {remaining} left to replace"
        self._outbox.log_if_changed("update", SupervisorEvent(progress))
        serving = [observed for observed in outdated if observed.is_serving]
        self._old_worker_nodes |= {observed.worker.node_id: observed.worker.node for observed in serving}
        self._cpu_guard.record_old_gpu_nodes(serving)

    def _finish_if_complete(self) -> None:
        if self._phase is not _UpdatePhase.REPLACING:
            return
        if self._role.revision.is_canary or self._vacancy_timer.is_running:
            # The update is not complete, because the last old worker has no stable replacement yet.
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
        """Returns the free nodes without those that lack a GPU, if an update's untested command has already failed.

        A command that is broken on GPUs might work on a CPU, and the update would then wrongly count as healthy.
        `failed_nodes` are the nodes on which a new worker has failed.
        """
        self._cpu_guard.handle_search_result(free)
        has_untested_command_failed = self._role.revision.is_canary and bool(failed_nodes)
        if not has_untested_command_failed or not self._cpu_guard.would_lose_gpu(free):
            return free

        would_only_get_cpu = (free.names_by_id or free.has_busy_node) and free.speed == CPU_SPEED
        if not would_only_get_cpu:
            with_gpu = {node: name for node, name in free.names_by_id.items() if node not in free.cpu_only_nodes}
            return free._replace(names_by_id=with_gpu)

        # Report that no node is free. An update is normally aborted at its second failed worker, but now no second
        # worker may ever start. So start the timeout that aborts it instead.
        self._has_refused_cpu = True
        if not self._vacancy_timer.is_running:
            self._vacancy_timer.restart(now)
        return free._replace(
            names_by_id={}, no_capacity_reason=CPU_REFUSED_MESSAGE, has_busy_node=False, in_place_nodes=()
        )

    def progress(self, failures: RecentFailures) -> UpdateProgress:
        failing_nodes = [node for node in failures.nodes_in_backoff if failures.penalties[node]]
        names = [name for node_id, name in self._old_worker_nodes.items() if node_id in failing_nodes]
        return UpdateProgress(
            is_ready_for_next_worker=self.wants_surge,
            is_awaiting_replacement=self._vacancy_timer.is_running,
            # Failures pause only an update that has had a stable new worker. Any other continues, so that a second
            # failure aborts it.
            blocking_node_names="" if self._role.revision.is_canary else " and ".join(names),
        )

    def record_in_place_stop(self, now: float) -> None:
        """Records that an outdated worker is stopped before its replacement starts, and times the wait for that."""
        self._vacancy_timer.restart(now)
        self._stopped_in_place_count += 1
