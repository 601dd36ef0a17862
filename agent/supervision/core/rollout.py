"""`Rollout`: paces a rolling update, and decides if its revision is proven or given up. No I/O, and no clock.

Theory of operation
-------------------

An update replaces the outdated workers one *step* at a time. A step begins when every new worker is proven, which it
is after 10 s of being ready. There are two kinds of step:

    surge      Start one worker above the count. Once that is proven, an outdated worker is stopped as a surplus.
    in place   No node is free for the surge, so an outdated worker is stopped first. That opens a `_Gap`.
               The agent must first have confirmed that the new worker would fit that node once it is free.

So an update takes at most one serving worker away. Four things change independently, and each has its own state:

    the phase       IDLE --an outdated worker--> REPLACING --all replaced and proven--> IDLE; or GIVEN_UP, from either
    the trial       The first new worker is a canary. Its proof ends the trial. Two failed workers, or a gap that no
                    worker fills for 60 s, give the update up. After the trial, nothing gives it up.
    the gap         Open from an in-place stop until the next proof. It also opens when only CPUs are left to try.
    the hardware    `FastGpuAffinity` and `CpuGuard` in `gpu_affinity` narrow the nodes for the next worker.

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

from ....capabilities.support.phrases import counted
from .events import ActionOutbox, SupervisorEvent, warning
from .gpu_affinity import CPU_REFUSED, CpuGuard, FastGpuAffinity
from .roles import Role
from .values import STEADY_SECONDS, FreeNodes, GiveUp, Revision
from .worker_sets import ObservedWorker, WorkerSets, first_to_stop

# Number of failed workers that end a trial. One failure may be the fault of a node.
_MOST_FAILURES = 2
# Seconds in which a new worker must take the place of one that was stopped first. The new command may be too large.
_REFILL_SECONDS = 60.0
# Seconds without a free node after which a worker is stopped first although others are missing. Another supervisor may
# just have stopped a worker, whose capacity is free only after its drain and its grace period.
_SHORTFALL_SECONDS = 180.0


class _UpdatePhase(enum.Enum):
    IDLE = enum.auto()
    REPLACING = enum.auto()
    GIVEN_UP = enum.auto()


class _Gap:
    """The capacity that a new worker should fill, and for how long nothing has used it."""

    def __init__(self) -> None:
        self._unused_since: float | None = None
        """None while the gap is closed."""

    @property
    def is_open(self) -> bool:
        return self._unused_since is not None

    def open(self, now: float) -> None:
        """Opens the gap, or restarts the clock of an open one."""
        self._unused_since = now

    def close(self) -> None:
        self._unused_since = None

    def is_overdue(self, now: float) -> bool:
        return self._unused_since is not None and now >= self._unused_since + _REFILL_SECONDS


class Rollout:
    """The update of one supervisor. Without outdated workers it does nothing."""

    def __init__(self, role: Role, outbox: ActionOutbox) -> None:
        self._role = role
        self._outbox = outbox
        self._phase = _UpdatePhase.IDLE
        self._gap = _Gap()
        self._cpu_guard = CpuGuard()
        self._has_refused_cpu = False
        """The guard has turned down a start, which the user is told if the trial fails."""
        self._failures = 0
        """The workers of this revision that have failed before their proof."""
        self._stopped_in_place = 0
        """The outdated workers that were stopped before their successors."""
        self._last_claim_at = 0.0
        """When a worker of this update last had a claim, or might still get one."""
        self._old_nodes: dict[str, str] = {}
        """By id, the names of the nodes on which outdated workers have served."""
        self.affinity: FastGpuAffinity = FastGpuAffinity()
        """Each update gets a new one."""
        self.wants_surge: bool = False
        """The next step may begin, with one worker above the count."""

    @property
    def has_failed_twice(self) -> bool:
        return self._role.revision.is_trial and self._failures >= _MOST_FAILURES

    @property
    def is_under_way(self) -> bool:
        return self._phase is _UpdatePhase.REPLACING and self._role.is_active and not self._role.is_outdated

    @property
    def needs_speed(self) -> bool:
        """True if the rules of `gpu_affinity` need `FreeNodes.speed` in the next answer."""
        return self.affinity.is_required or (self._role.revision.is_trial and self._cpu_guard.replaces_gpu_worker)

    def failed(self, revision: Revision) -> None:
        """Notes that a worker has failed before its proof."""
        # A standby cannot tell a failure from a stop by the active supervisor.
        if self._role.is_active and self._role.is_like_own(revision):
            self._failures += 1

    def proven(self) -> None:
        """Notes that a worker of this revision has proven itself."""
        self._gap.close()
        self.affinity.worker_proven()
        if self._role.revision.is_trial and not self._role.is_given_up:
            self._role.prove()

    def follow(self, sets: WorkerSets, now: float, *, is_vacating: bool, may_stop: bool) -> None:
        """Takes the workers of one view.

        `is_vacating`: a worker that is not listed still holds a claim. `may_stop`: no worker is suspect or unreachable.
        """
        all_are_proven = all(observed.is_proven for observed in sets.current)
        may_step = self._role.is_active and may_stop and all_are_proven
        # The gap's clock runs only while its capacity is free, and this supervisor is trying to fill it.
        if self._gap.is_open and (is_vacating or not may_step):
            self._gap.open(now)
        # After its second failure, the update waits until its claims have ended; see `_why_trial_failed`.
        if is_vacating or sets.stopping or not self.has_failed_twice:
            self._last_claim_at = now

        if why := self._why_trial_failed(now):
            self._give_up(why)
            return
        self.wants_surge = bool(sets.outdated) and may_step
        if not sets.outdated:
            if all_are_proven:
                self._finish()
        elif self._role.is_active:
            self._replace(sets.outdated)

        if self.is_under_way:
            has_failed = self._role.revision.is_trial and self._failures > 0
            self.affinity.follow(sets, self._role.count, now, has_failed=has_failed, is_vacating=is_vacating)
        else:
            self.affinity = FastGpuAffinity()

    def _why_trial_failed(self, now: float) -> str:
        """Returns the end of a sentence about the first new worker; "" unless the trial has failed."""
        if not self._role.revision.is_trial:
            return ""
        if self._gap.is_overdue(now):
            return "could not be started in place of an old worker"
        if self._role.is_given_up:  # in an earlier view, or by another supervisor
            return "failed twice"
        # The earlier command must find the fast GPU free, or the rollback would take a small one.
        if self.affinity.is_required and now < self._last_claim_at + STEADY_SECONDS:
            return ""
        if self.has_failed_twice:
            return "failed twice"
        return ""

    def _replace(self, outdated: list[ObservedWorker]) -> None:
        self._phase = _UpdatePhase.REPLACING
        left = counted(len(outdated), "worker")
        progress = f"rolling update to revision {self._role.revision.number}: {left} left to replace"
        self._outbox.once("update", SupervisorEvent(progress))
        serving = [observed for observed in outdated if observed.serves]
        self._old_nodes |= {observed.worker.node_id: observed.worker.node for observed in serving}
        self._cpu_guard.follow(serving)

    def _finish(self) -> None:
        if self._phase is not _UpdatePhase.REPLACING:
            return
        if self._role.revision.is_trial or self._gap.is_open:  # the last old worker has no proven successor yet
            return
        self._phase = _UpdatePhase.IDLE
        self._outbox.forget("update")
        if not self._role.is_outdated:
            self._outbox.log(f"the update to revision {self._role.revision.number} is done")

    def _give_up(self, why: str) -> None:
        self._role.give_up()
        if self._phase is _UpdatePhase.GIVEN_UP:
            return
        self._phase = _UpdatePhase.GIVEN_UP
        if self._has_refused_cpu:
            why += f": {CPU_REFUSED}"
        number = self._role.revision.number
        self._outbox.add(warning(f"revision {number} has failed: its first worker {why}"))
        self._outbox.add(GiveUp(number, self._stopped_in_place))

    def without_fallback(self, free: FreeNodes, failed_nodes: Collection[str], now: float) -> FreeNodes:
        """Applies the `CpuGuard` to the answer of a search, once the trial has failed on some node."""
        self._cpu_guard.searched(free)
        if not (self._role.revision.is_trial and failed_nodes):
            return free
        allowed = self._cpu_guard.allowed(free)
        if allowed is not None:
            return allowed
        self._has_refused_cpu = True
        if not self._gap.is_open:  # no GPU may be left for a second failure, so the gap's clock must end the trial
            self._gap.open(now)
        return free._replace(names={}, why_none=CPU_REFUSED, is_busy=False, clearable=())

    def is_held_by(self, failing: Collection[str]) -> bool:
        """Returns True if new workers fail where an old one served. They would probably fail on the next node too."""
        nodes = " and ".join(name for node_id, name in self._old_nodes.items() if node_id in failing)
        if not nodes or self._role.revision.is_trial:  # a trial goes on to its second failure
            return False
        advice = "fix the cause, or exclude the node with --avoid"
        text = f"new workers fail on {nodes}, so the remaining old workers keep running; {advice}"
        self._outbox.once("held", warning(text))
        return True

    def step_in_place(
        self, sets: WorkerSets, nodes: Collection[str], waited_s: float, now: float
    ) -> ObservedWorker | None:
        """Begins an in-place step, if it is time for that. Returns the outdated worker on these nodes to stop.

        `waited_s`: for how long the searches have given the same kind of answer.
        """
        candidates = [observed for observed in sets.outdated if observed.worker.node_id in nodes]
        if not candidates:
            return None
        is_short = len(sets.serving) < self._role.count
        if is_short and self._gap.is_open:  # the previous step has not brought its worker back yet
            return None
        others = [observed for observed in sets.counted if observed not in candidates]
        (observed,) = first_to_stop(candidates, self._role, 1, beside=others)
        patience = STEADY_SECONDS
        if is_short and observed.serves:
            patience = _SHORTFALL_SECONDS
        if waited_s < patience:
            return None
        if sets.serving == [observed] and not self._role.stops_first:
            self._outbox.add(
                warning("has no room for a second worker, so callers will wait until the new one is ready")
            )
        self._gap.open(now)
        self._stopped_in_place += 1
        return observed
