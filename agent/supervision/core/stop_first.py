"""`StopFirstGate`: keeps a successor from starting while its predecessor has a claim. No I/O, and no clock.

There is one rule: workers and old claims together never exceed the count. Where a supervisor would otherwise start a
worker above the count, it stops the predecessor instead. The end of that claim leaves a vacancy, which is filled like
any other. That needs no memory, so a standby can finish the replacement.

A worker outlives its agent, and then nobody can say if its claim has ended. `MachineLiveness` decides how long it
counts.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from .events import ActionOutbox
from .roles import SupervisorRole
from .values import ServiceView, WorkerClaim
from .worker_sets import ObservedWorker, WorkerSets, choose_workers_to_stop

# Seconds between two dials. Each stays in the backlog of a hung agent, and a full backlog looks like silence.
_PROBE_INTERVAL_SECONDS = 4.0
# Seconds for which a machine that has answered during the wait must be silent. Lost packets must not end the wait.
_DOWN_AFTER_SECONDS = 10.0


class MachineLiveness:
    """Tells a stopped agent from a stopped machine, for one node with old claims."""

    def __init__(self, now: float) -> None:
        self._agent_seen_at = now
        self._answered_at = self._next_probe_at = -math.inf
        self.is_up: bool | None = None
        """The result of the latest dial; None if there was none since the agent went away."""

    def record_agent_alive(self, now: float) -> None:
        """Notes that the node is a living member, and within reach."""
        self._agent_seen_at = self._answered_at = now
        self.is_up = None

    def begin_probe_if_due(self, now: float) -> bool:
        """Returns True if the caller should now dial the absent agent's port, and then call `record_probe_result`."""
        if now < self._next_probe_at:
            return False
        self._next_probe_at = now + _PROBE_INTERVAL_SECONDS
        return True

    def record_probe_result(self, now: float, *, is_up: bool) -> None:
        """`is_up`: the port has refused or accepted the connection."""
        self.is_up = is_up
        if is_up:
            self._answered_at = now

    def may_worker_still_run(self, survival_seconds: float, now: float) -> bool:
        """Returns True if a worker that survives so long without its agent must still be awaited."""
        is_off = self.is_up is False and now >= self._answered_at + _DOWN_AFTER_SECONDS
        return not is_off and now < self._agent_seen_at + survival_seconds


class StopFirstGate:
    """Limits nothing unless the role `stops_first`."""

    def __init__(self, role: SupervisorRole, outbox: ActionOutbox) -> None:
        self._role, self._outbox = role, outbox
        self._lingering_claims: Sequence[WorkerClaim] = ()
        """The claims of unlisted workers that may not have ended."""
        self._may_stop = False
        """In the latest view, no worker is suspect or unreachable."""

    def update_from_view(self, view: ServiceView, *, may_stop: bool) -> None:
        for claim in view.lingering_claims:
            if claim not in self._lingering_claims:
                self._outbox.log(f"waits for the claim {claim.claim_id} on {claim.node} to end before any successor")
        self._lingering_claims, self._may_stop = view.lingering_claims, may_stop

    def startable_worker_count(self, missing_count: int, sets: WorkerSets) -> int:
        """Returns how many of the missing workers may start now."""
        if not self._role.stops_first:
            return missing_count
        vacancies = self._role.count - sum(map(len, sets)) - len(self._lingering_claims)
        return max(0, min(missing_count, vacancies))

    def is_predecessor_stopping(self, sets: WorkerSets) -> bool:
        """Returns True while a predecessor is stopping."""
        return self._role.stops_first and bool(sets.stopping or self._lingering_claims)

    def may_stop_next_worker(self, sets: WorkerSets) -> bool:
        """Returns True if the previous replacement is complete."""
        return (
            self._may_stop
            and not self.is_predecessor_stopping(sets)
            and all(observed.has_served for observed in sets.current)
        )

    def choose_next_to_stop(self, workers: Sequence[ObservedWorker]) -> list[ObservedWorker]:
        """Returns the worker to stop next, if any. An older command must not take the place of a newer one."""
        return choose_workers_to_stop(
            [observed for observed in workers if not self._role.is_newer_than_own(observed.revision)], self._role, 1
        )
