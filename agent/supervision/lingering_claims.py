"""`OldClaims`: follows the claims of workers that are no longer listed, for a service with `stop_first`.

A cancelled worker leaves the list at once, but keeps its claim while it saves its state. Gossip does not carry claims,
so a thread asks the claim's node. An unanswered query proves nothing. While the node's agent is away, the thread dials
the agent's port instead, and `MachineWatch` decides. A refused connection proves that the machine, and so perhaps the
worker, still runs.

The wait ends when the agent lists the worker again or confirms the claim's end, when the machine is silent, when the
node is forgotten, or when the lease and the grace period have passed. There is no wait for a worker that dies with its
embedded agent, or for one whose agent was already away when this supervisor started.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from ..errors import NoMatch, ShoalError
from ..jobs.job import GRACE_SECONDS, SUPERVISED_TTL_SECONDS
from .core.events import SupervisorEvent, setback
from .core.stop_first import MachineWatch
from .core.values import STEADY_SECONDS, WorkerClaim, WorkersView
from .reachability import is_machine_up
from .worker_calls import ask_for_claim, has_claim_ended

if TYPE_CHECKING:
    from ..client.methods.any_client import AnyClient

_POLL_SECONDS = 0.25


class OldClaims:
    """The old claims of one service. `in_thread` runs a function in the background, which ends when `cares` fails.

    `grace`: the seconds in which an actor stops after it has lost its claim, if the user has set them.
    """

    def __init__(  # noqa: PLR0913 - the parts of a supervisor
        self,
        shoal: AnyClient,
        name: str,
        grace: float | None,
        *,
        in_thread: Callable[[Callable[[], None]], object],
        cares: Callable[[], bool],
        report: Callable[[SupervisorEvent], object],
    ) -> None:
        self._shoal, self._name, self._in_thread, self._cares, self._report = shoal, name, in_thread, cares, report
        self._grace = GRACE_SECONDS if grace is None else grace
        self._isolated_on: str | None = None
        self._listed: set[WorkerClaim] = set()
        self._followed: dict[WorkerClaim, MachineWatch] = {}
        self._survival: dict[WorkerClaim, float] = {}
        """The seconds for which each worker can run without its agent."""
        self._addresses: dict[str, str] = {}
        """The agents' addresses, by node id."""
        self.needs_survey: bool = True
        """True if a worker may have begun to stop while this supervisor had no view."""

    def follow(self, view: WorkersView, user: str) -> list[WorkerClaim]:
        """Returns the claims that have no worker within reach, and may not have ended. Raises ShoalError."""
        # 1. Collect the claims of the earlier view, and of this one.
        known = set(self._listed)
        if self.needs_survey:
            for row in self._shoal.call("claims", {"all": True})["claims"]:
                if (row.get("worker"), row["user"]) == (self._name, user) and (row["cancelled"] or row.get("stopping")):
                    known.add(WorkerClaim(row["claim_id"], row["node_id"], row["name"]))
            self.needs_survey = False
        self._isolated_on = view.isolated_on
        in_reach = [each for each in view.workers if not self._is_cut_off(each.node_id)]
        self._listed = {WorkerClaim(each.claim_id or "", each.node_id, each.node) for each in in_reach}
        known.update(self._listed, followed := self._followed.copy())

        # 2. Ask for the lease of each new claim, while its agent can still answer.
        for claim in known - set(self._survival):
            self._survival[claim] = SUPERVISED_TTL_SECONDS + self._grace
            self._in_thread(partial(self._ask_for_lease, claim))
        for claim in set(self._survival) - known:
            del self._survival[claim]
        for node_id in set(self._addresses) - {claim.node_id for claim in known}:
            del self._addresses[node_id]

        # 3. Follow the claims that are not listed. Those of one node share their dials.
        watches = {claim.node_id: watch for claim, watch in followed.items()}
        for claim in known:
            if claim in self._listed:
                self._followed.pop(claim, None)
            elif claim not in followed:
                watch = self._followed[claim] = watches.setdefault(claim.node_id, MachineWatch(time.monotonic()))
                self._in_thread(partial(self._await_end, claim, watch))
        return sorted(self._followed.copy())

    def _ask_for_lease(self, claim: WorkerClaim) -> None:
        while self._cares() and claim in self._survival:
            with contextlib.suppress(ShoalError):
                node = self._shoal.call("show", {"node": claim.node_id})["node"]
                self._addresses[claim.node_id] = node["addr"]
                if claim.claim_id in node.get("ends_with_agent", ()):
                    self._survival[claim] = 0.0
                    return
                for row in ask_for_claim(self._shoal, claim.claim_id, claim.node_id)["claims"]:
                    if row["claim_id"] == claim.claim_id:
                        self._survival[claim] = row["ttl_s"] + self._grace
                return
            time.sleep(STEADY_SECONDS)

    def _await_end(self, claim: WorkerClaim, watch: MachineWatch) -> None:
        while self._cares() and self._followed.get(claim) is watch:
            with contextlib.suppress(ShoalError):
                # The worker may have been listed again during a dial.
                if not self._may_still_run(claim, watch) and self._followed.get(claim) is watch:
                    self._followed.pop(claim, None)
            time.sleep(_POLL_SECONDS)

    def _may_still_run(self, claim: WorkerClaim, watch: MachineWatch) -> bool:
        try:
            address = self._address_if_away(claim.node_id)
        except NoMatch:
            return False
        if address is None:
            watch.saw_agent(time.monotonic())
            return not has_claim_ended(self._shoal, claim.claim_id, claim.node_id)
        survival = self._survival.get(claim, 0.0)
        if survival and watch.begin_dial(time.monotonic()):
            is_up = is_machine_up(address)
            if is_up and not watch.is_up:
                self._report(_waiting_for(claim.node, survival))
            watch.dialled(time.monotonic(), is_up=is_up)
        return watch.may_still_run(survival, time.monotonic())

    def _is_cut_off(self, node_id: str) -> bool:
        """An isolated node declares no other node dead, so it goes on listing their workers."""
        return self._isolated_on not in (None, node_id)

    def _address_if_away(self, node_id: str) -> str | None:
        """Returns the address of a node whose agent is away. Raises NoMatch if the node was forgotten."""
        try:
            node = self._shoal.show(node_id)
        except NoMatch:  # an agent that has restarted does not know the absent nodes either
            address = self._addresses.get(node_id)
            if address is None or node_id in self._shoal.status().get("forgotten", ()):
                raise
            return address
        return node.addr if node.state in ("dead", "left") or self._is_cut_off(node_id) else None


def _waiting_for(node: str, seconds: float) -> SupervisorEvent:
    text = f"the successor waits up to {seconds:.0f} s: {node} is up without its agent, so its worker may still run"
    remedy = f"start that agent, or once the worker has stopped: shoal forget {node}"
    return setback(f"{text}; {remedy} (restarting the supervisor now can give two writers)", is_warning=True)
