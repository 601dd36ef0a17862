"""`StopFirst`: keeps a successor from starting while its predecessor has a claim. No I/O, and no clock.

There is one rule: workers and old claims together never exceed the count. Where a supervisor would otherwise start a
worker above the count, it stops the predecessor instead. The end of that claim leaves a vacancy, which is filled like
any other. That needs no memory, so a standby can finish the replacement.
"""

from __future__ import annotations

from collections.abc import Sequence

from .events import OrderBook
from .roles import Role
from .sets import SeenWorker, WorkerSets, first_to_end
from .values import WorkerClaim, WorkersView


class StopFirst:
    """Limits nothing unless the role `stops_first`."""

    def __init__(self, role: Role, book: OrderBook) -> None:
        self._role, self._book = role, book
        self._old_claims: Sequence[WorkerClaim] = ()
        self._may_end = False

    def follow(self, view: WorkersView, *, may_end: bool) -> None:
        for claim in view.old_claims:
            if claim not in self._old_claims:
                self._book.tell(f"waits for the claim {claim.claim_id} on {claim.node} to end before any successor")
        self._old_claims, self._may_end = view.old_claims, may_end

    def startable(self, missing: int, sets: WorkerSets) -> int:
        """Returns how many of the missing workers may start now."""
        if not self._role.stops_first:
            return missing
        vacancies = self._role.count - sum(map(len, sets)) - len(self._old_claims)
        return max(0, min(missing, vacancies))

    def is_waiting(self, sets: WorkerSets) -> bool:
        """Returns True while a predecessor is stopping."""
        return self._role.stops_first and bool(sets.ending or self._old_claims)

    def may_stop_next(self, sets: WorkerSets) -> bool:
        """Returns True if the previous replacement is complete."""
        return self._may_end and not self.is_waiting(sets) and all(seen.has_served for seen in sets.current)

    def first_of(self, workers: Sequence[SeenWorker]) -> list[SeenWorker]:
        """Returns the worker to stop next, if any. An older command must not take the place of a newer one."""
        return first_to_end([seen for seen in workers if not self._role.is_newer(seen.revision)], self._role, 1)
