"""Tracks the claims of workers that are no longer listed, so that `--stop-first` can wait until they have stopped.

A cancelled worker leaves the list at once, but keeps its claim while it saves its state: the claim *lingers*. Gossip
does not carry claims, so a thread polls the claim's node. An unanswered query proves nothing. While the node's agent is
away, the thread probes the agent's TCP port instead, and `MachineLiveness` judges the results. A refused connection
proves that the machine is up, so the worker may still run.

The wait ends when the agent lists the worker again or confirms the claim's end, when the machine is silent, when the
node is forgotten, or when the lease and the grace period have passed. There is no wait for a worker that dies with its
embedded agent. A supervisor that starts while an agent is away learns of that node's workers from the local agent,
and from the file that its predecessor has left (`saved_claims`).
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from ..client.values import Worker
from ..errors import NoMatch, ShoalError
from ..jobs.model.spec import GRACE_SECONDS, SUPERVISED_TTL_SECONDS
from .core.events import SupervisorEvent, failure_event, warning_event
from .core.stop_first import MachineLiveness
from .core.values import GOSSIP_SETTLE_SECONDS, ServiceView, WorkerClaim
from .reachability import is_machine_up
from .saved_claims import SavedClaim, SavedClaimsFile
from .worker_calls import has_claim_ended, query_claim

if TYPE_CHECKING:
    from pathlib import Path

    from ..client.methods.any_client import AnyClient

_POLL_SECONDS = 0.25


class LingeringClaimTracker:
    """Tracks the claims of one service's unlisted workers, which may still be running.

    `grace` is the number of seconds within which an actor stops after it has lost its claim; None means the default.
    `start_thread` runs a function in the background. Those threads end when `is_running` returns False.
    """

    def __init__(  # noqa: PLR0913 - the parts of a supervisor
        self,
        client: AnyClient,
        name: str,
        grace: float | None,
        *,
        start_thread: Callable[[Callable[[], None]], object],
        is_running: Callable[[], bool],
        report: Callable[[SupervisorEvent], object],
    ) -> None:
        """Prepares to track workers that have left the cluster's list of workers, but may still hold resources.

        `name` is the service. `grace` is the seconds that a worker gets to shut down. `start_thread` runs the polling
        threads, which end once `is_running` returns False. `report` receives warnings.
        """
        self._client = client
        self._name = name
        self._start_thread = start_thread
        self._is_running = is_running
        self._report = report
        self._grace = GRACE_SECONDS if grace is None else grace
        self._isolated_node_id: str | None = None
        """The id of the local node while it is cut off from all other nodes; None at other times."""
        self._listed_claims: set[WorkerClaim] = set()
        """The claims of the workers that were listed and reachable in the latest view."""
        self._awaited_claims: dict[WorkerClaim, MachineLiveness] = {}
        """The polled claims of unlisted or unreachable workers, each with a record of whether its machine is up."""
        self._survival_seconds: dict[WorkerClaim, float] = {}
        """For each claim, the seconds for which its worker can keep running after the node's agent has gone."""
        self._agent_addresses: dict[str, str] = {}
        """The address of the agent of each tracked claim, by node id."""
        self.needs_full_scan: bool = True
        """True if all nodes must be asked for stopping workers, because this supervisor may have missed a stop."""
        self._file: SavedClaimsFile | None = None
        """None until the predecessor's claims have been read from it."""
        self._saved: list[SavedClaim] = []
        self._saving = threading.Lock()
        self._local_node_id = ""

    def update_from_view(self, view: ServiceView, user: str) -> list[WorkerClaim]:
        """Returns the resource claims of workers that are unlisted or unreachable, but may still be running.

        With `--stop-first`, a replacement worker must wait until these claims have ended. Raises ShoalError.
        """
        # A worker has vanished if its claim was known before, and is not among the listed claims now.
        known = set(self._listed_claims)
        away_seconds: dict[WorkerClaim, float] = {}
        if self.needs_full_scan:
            # This supervisor has just started or reconnected, and may have missed a stop. So ask all nodes for workers
            # that are stopping, or whose agent is away.
            gone_seconds = self._fetch_seconds_since_agents_went()
            away_seconds = self._fetch_claims_without_agent(user, gone_seconds)
            known.update(self._fetch_stopping_claims(user), map(WorkerClaim.of, view.workers))
            if self._file is None:
                away_seconds |= self._restore_saved_claims(gone_seconds)
            known.update(away_seconds.keys())
            self.needs_full_scan = False

        # If this node is cut off from the cluster, the workers on other nodes count as vanished too.
        self._isolated_node_id = view.isolated_node_id
        reachable = [worker for worker in view.workers if not self._is_cut_off(worker.node_id)]
        self._listed_claims = set(map(WorkerClaim.of, reachable))
        already_awaited = self._awaited_claims.copy()  # The polling threads remove the claims that have ended.
        known.update(self._listed_claims, already_awaited.keys())

        self._update_survival_times(known)
        self._start_polling_claims_of_vanished_workers(known, already_awaited, away_seconds)
        return sorted(self._awaited_claims.copy())

    def _update_survival_times(self, claims: set[WorkerClaim]) -> None:
        """Looks up, for each new claim, how long its worker could keep running if the node's agent died.

        It also drops the stored data of all claims that are not in `claims`.
        """
        # Ask now, while the claim's agent can still answer. Assume the default lease until it does.
        for claim in claims - set(self._survival_seconds):
            self._survival_seconds[claim] = SUPERVISED_TTL_SECONDS + self._grace
            self._start_thread(partial(self._fetch_survival_time, claim))
        if ended := set(self._survival_seconds) - claims:
            for claim in ended:
                del self._survival_seconds[claim]
            self._start_thread(self._save_claims)
        for node_id in set(self._agent_addresses) - {claim.node_id for claim in claims}:
            del self._agent_addresses[node_id]

    def _start_polling_claims_of_vanished_workers(
        self,
        claims: set[WorkerClaim],
        already_awaited: dict[WorkerClaim, MachineLiveness],
        away_seconds: dict[WorkerClaim, float],
    ) -> None:
        """Starts a polling thread for each claim whose worker has just become unlisted or unreachable.

        The thread waits for the claim to end. If a worker is listed again, the wait for its claim is cancelled.
        `away_seconds` says for how long a claim's agent has already been away.
        """
        # All claims on one node share a `MachineLiveness`, so that the machine is probed once, and not per claim.
        liveness_by_node = {claim.node_id: liveness for claim, liveness in already_awaited.items()}
        for claim in claims:
            if claim in self._listed_claims:
                self._awaited_claims.pop(claim, None)
            elif claim not in already_awaited:
                agent_seen_at = time.monotonic() - away_seconds.get(claim, 0.0)
                liveness = liveness_by_node.setdefault(claim.node_id, MachineLiveness(agent_seen_at))
                self._awaited_claims[claim] = liveness
                self._start_thread(partial(self._wait_for_claim_end, claim, liveness))

    def _fetch_stopping_claims(self, user: str) -> list[WorkerClaim]:
        """Asks all nodes for the claims of this service's workers that are cancelled or shutting down."""
        return [
            WorkerClaim(row["claim_id"], row["node_id"], row["name"])
            for row in self._client.call("claims", {"all": True})["claims"]
            if (row.get("worker"), row["user"]) == (self._name, user)
            if row["cancelled"] or row.get("stopping")
        ]

    def _fetch_seconds_since_agents_went(self) -> dict[str, float]:
        """Returns the ids of the dead and departed members, with the seconds since their agent was seen."""
        members = self._client.call("members", {"labels": False, "states": ["dead", "left"]})["nodes"]
        return {member["node_id"]: (member["since_ms"] or 0) / 1000 for member in members}

    def _fetch_claims_without_agent(self, user: str, gone_seconds: Mapping[str, float]) -> dict[WorkerClaim, float]:
        """Returns the claims of this service on dead and departed nodes, with the seconds since their agent was seen.

        It leaves out a node whose agent has been away for longer than a worker survives.
        """
        away_seconds: dict[WorkerClaim, float] = {}
        for node_id, seconds in gone_seconds.items():
            if seconds < SUPERVISED_TTL_SECONDS + self._grace:
                node = self._client.call("show", {"node": node_id})["node"]
                for worker in map(Worker.of, node.get("unlisted_workers", ())):
                    if (worker.name, worker.user) == (self._name, user) and worker.claim_id:
                        away_seconds[WorkerClaim.of(worker)] = seconds
        return away_seconds

    def _restore_saved_claims(self, gone_seconds: Mapping[str, float]) -> dict[WorkerClaim, float]:
        """Resumes tracking the predecessor's claims whose agent is away. Returns them with the seconds of its absence.

        An agent may have run until just now if the local agent, which has restarted, does not list it.
        """
        status = self._client.status()
        away_by_node = {**dict.fromkeys(status.get("absent_since", ()), 0.0), **gone_seconds}
        self._local_node_id = status["node_id"]
        self._file = SavedClaimsFile(status["cluster"], status["name"], self._name)
        try:
            self._saved = self._file.load()
        except (OSError, ValueError) as error:
            self._report(_unusable_file_warning(self._file.path, error))
        away_seconds: dict[WorkerClaim, float] = {}
        for claim, address, survival_s in self._saved:
            if (seconds := away_by_node.get(claim.node_id, survival_s)) < survival_s:
                away_seconds[claim] = seconds
                self._survival_seconds[claim] = survival_s
                self._agent_addresses[claim.node_id] = address
        return away_seconds

    def _save_claims(self) -> None:
        """Stores the tracked claims on other nodes, if they have changed. It blocks."""
        with self._saving:
            claims = [
                SavedClaim(claim, address, survival_s)
                for claim, survival_s in sorted(self._survival_seconds.copy().items())
                if survival_s and claim.node_id != self._local_node_id
                if (address := self._agent_addresses.get(claim.node_id))
            ]
            if self._file is not None and claims != self._saved:
                try:
                    self._file.save(claims)
                    self._saved = claims
                except (OSError, ShoalError) as error:
                    self._report(_unusable_file_warning(self._file.path, error))

    def _fetch_survival_time(self, claim: WorkerClaim) -> None:
        """Records the address of the claim's agent, and how long its worker could outlive that agent.

        It blocks, and retries after each error while the claim is still tracked.
        """
        while self._is_running() and claim in self._survival_seconds:
            with contextlib.suppress(ShoalError):
                node = self._client.call("show", {"node": claim.node_id})["node"]
                self._agent_addresses[claim.node_id] = node["addr"]
                if claim.claim_id in node.get("ends_with_agent", ()):
                    self._survival_seconds[claim] = 0.0
                # Save already now, because the next call fails for as long as the claim's agent is away.
                self._save_claims()
                if self._survival_seconds.get(claim) == 0:
                    return
                for row in query_claim(self._client, claim.claim_id, claim.node_id)["claims"]:
                    if row["claim_id"] == claim.claim_id:
                        self._survival_seconds[claim] = row["ttl_s"] + self._grace
                self._save_claims()
                return
            time.sleep(GOSSIP_SETTLE_SECONDS)

    def _wait_for_claim_end(self, claim: WorkerClaim, liveness: MachineLiveness) -> None:
        while self._is_running() and self._awaited_claims.get(claim) is liveness:
            with contextlib.suppress(ShoalError):
                # Check again that the claim is still awaited: its worker may have been listed again during the probe.
                if not self._may_worker_still_run(claim, liveness) and self._awaited_claims.get(claim) is liveness:
                    self._awaited_claims.pop(claim, None)
            time.sleep(_POLL_SECONDS)

    def _may_worker_still_run(self, claim: WorkerClaim, liveness: MachineLiveness) -> bool:
        """Returns False once the supervisor need no longer wait for this claim's worker to stop.

        That is when the claim has ended, the node is forgotten, its machine is down, or its agent has been gone for
        longer than the worker can survive.
        """
        try:
            address = self._address_if_agent_down(claim.node_id)
        except NoMatch:
            return False
        if address is None:  # The node's agent is up, so it can say whether the claim has ended.
            liveness.record_agent_alive(time.monotonic())
            return not has_claim_ended(self._client, claim.claim_id, claim.node_id)

        # The agent is down. The worker can outlive it for a while, unless the whole machine is down too.
        survival_s = self._survival_seconds.get(claim, 0.0)
        if survival_s and liveness.begin_probe_if_due(time.monotonic()):
            is_up = is_machine_up(address)
            if is_up and not liveness.is_up:
                self._report(_replacement_delayed_warning(claim.node, survival_s))
            liveness.record_probe_result(time.monotonic(), is_up=is_up)
        return liveness.may_worker_still_run(survival_s, time.monotonic())

    def _is_cut_off(self, node_id: str) -> bool:
        """Returns True if the local node has lost contact with the cluster, and `node_id` is some other node.

        An isolated node declares no other node dead, so it keeps listing their workers.
        """
        return self._isolated_node_id not in (None, node_id)

    def _address_if_agent_down(self, node_id: str) -> str | None:
        """Returns the node's address if its agent is dead, gone or cut off, else None.

        Raises NoMatch if the node was forgotten, or if neither the local agent nor this tracker knows its address.
        """
        try:
            node = self._client.show(node_id)
        except NoMatch:
            # The node may still exist: after a restart, the local agent does not know the nodes that are down.
            address = self._agent_addresses.get(node_id)
            if address is None or node_id in self._client.status().get("forgotten", ()):
                raise
            return address
        return node.addr if node.state in ("dead", "left") or self._is_cut_off(node_id) else None


def _unusable_file_warning(path: Path, error: Exception) -> SupervisorEvent:
    return warning_event(f"cannot use {path} ({error}), so --stop-first may overlook a worker after a reboot")


def _replacement_delayed_warning(node: str, seconds: float) -> SupervisorEvent:
    text = f"the successor waits up to {seconds:.0f} s: {node} is up without its agent, so its worker may still run"
    remedy = f"start that agent, or once the worker has stopped: shoal forget {node}"
    return failure_event(f"{text}; {remedy}", is_warning=True)
