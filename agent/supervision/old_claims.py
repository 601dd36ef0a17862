"""`OldClaims`: follows the claims of workers that are no longer listed, for a service with `stop_first`.

A cancelled worker leaves the list at once, but keeps its claim while it saves its state. Gossip does not carry claims,
so a thread asks the claim's node. An unanswered query proves nothing.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from ..errors import ShoalError
from .sight import closure_of
from .values import NodeClosure, WorkerClaim, WorkersView
from .workers import has_claim_ended

if TYPE_CHECKING:
    from ..client.methods.any_client import AnyClient

_POLL_SECONDS = 0.25
# Seconds for which the node of a stopping worker must be gone. An agent that restarts is gone for a moment too.
_RESTART_SECONDS = 10.0
_GONE = NodeClosure.DEAD, NodeClosure.LEFT, NodeClosure.FORGOTTEN


class OldClaims:
    """The old claims of one service. `in_thread` runs a function in the background, which ends when `cares` fails."""

    def __init__(
        self, shoal: AnyClient, name: str, in_thread: Callable[[Callable[[], None]], object], cares: Callable[[], bool]
    ) -> None:
        self._shoal, self._name, self._in_thread, self._cares = shoal, name, in_thread, cares
        self._listed: set[WorkerClaim] = set()
        self._followed: set[WorkerClaim] = set()
        self.needs_survey: bool = True
        """True if a worker may have begun to stop while this supervisor did not look."""

    def follow(self, view: WorkersView, user: str) -> list[WorkerClaim]:
        """Returns the claims that have no worker in this view, and may not have ended. Raises ShoalError."""
        known = set(self._listed)
        if self.needs_survey:
            for row in self._shoal.call("claims", {"all": True})["claims"]:
                if (row.get("worker"), row["user"]) == (self._name, user) and (row["cancelled"] or row.get("stopping")):
                    known.add(WorkerClaim(row["claim_id"], row["node_id"], row["name"]))
            self.needs_survey = False
        self._listed = {WorkerClaim(each.claim_id or "", each.node_id, each.node) for each in view.workers}
        self._followed -= self._listed
        for claim in known - self._listed - self._followed:
            if view.closed.get(claim.node_id) not in _GONE:
                self._followed.add(claim)
                self._in_thread(partial(self._await_end, claim))
        return sorted(self._followed.copy())

    def _await_end(self, claim: WorkerClaim) -> None:
        alive_at = time.monotonic()
        while self._cares() and claim in self._followed:
            if not self._is_gone(claim.node_id):
                alive_at = time.monotonic()
            is_dead = time.monotonic() >= alive_at + _RESTART_SECONDS
            if is_dead or has_claim_ended(self._shoal, claim.claim_id, claim.node_id):
                self._followed.discard(claim)
            time.sleep(_POLL_SECONDS)

    def _is_gone(self, node_id: str) -> bool:
        with contextlib.suppress(ShoalError):
            return closure_of(self._shoal, node_id) in _GONE
        return False
