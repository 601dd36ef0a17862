"""Reserves claims for a foreground job and runs it. If the job cannot start on a node, other nodes are tried."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping, Sequence
from typing import Any

from ...client.claim import NotReserved
from ...client.models.engine_jobs import model_server_variables
from ...errors import NoMatch, Refused, TryAgain, UnknownNode
from ...protocol.claim_ids import generate_claim_id
from ..claiming.agent_client import JobClient, build_reserve_call_arguments, wait_arguments
from ..claiming.node_backoff import NodeBackoff
from ..model.keeper_messages import CopyEnded, exit_report_for_error
from ..model.spec import JobSpec, encode_variables
from .job_run import CopyFactory, JobRun

_TOO_OLD = "the agent of {} cannot run jobs until it is upgraded"
# Minimum seconds that a job gets to log in to its reserved nodes if the user may have to type an ssh password. The time
# is limited, so that a suspended `shoal exec` does not block other users.
_TYPING_SECONDS = 120.0
# Seconds that a job which is tried again may wait for the resources of its previous try to be released.
_RELEASE_SECONDS = 5.0


class StartObserver:
    """Callbacks that report a job's progress until it starts. By default they do nothing."""

    may_prompt: bool = False
    """True if ssh can ask the user for a password."""

    def on_waiting(self, text: str, seconds: float) -> None:
        """Called about once a second while the job waits."""

    def on_granted(self, answer: Mapping[str, Any]) -> None:
        """Called with the answer of `reserve` when the job's claims have been granted."""

    def on_node_skipped(self, reason: str) -> None:
        """Called when the job cannot start on a node, unless the same reason was already reported."""

    def on_warning(self, text: str) -> None:
        """Called with a warning from a node. The job still runs on that node."""


class JobStarter:
    """Tries to start one job until it runs.

    It may wait for `wait_s` seconds, for resources or for a node to recover.
    """

    def __init__(self, agent: JobClient, spec: JobSpec, wait_s: float, observer: StartObserver) -> None:
        self._agent = agent
        self._spec = spec
        self._observer = observer
        self._began_at = time.monotonic()
        self._deadline = self._began_at + wait_s
        self._backoff = NodeBackoff(never_retry=not wait_s)
        self._is_first_try = True
        self._saw_arch_mismatch = False
        """True if some node was skipped because the program is built for another CPU architecture."""
        self._skips_arch_mismatch = "node" not in spec.request

    def reserve_and_run(self, make_copy: CopyFactory) -> JobRun:
        """Reserves resources and runs the job. Returns the run, after the job has finished or a signal has aborted it.

        Raises:
            NotReserved: no node fits, or none became free in time.
            NoMatch: the job could not start on any node that fits.
            Refused: each node that fits lacks the job's directory or virtual environment.
        """
        while True:
            run = self._try_reserve_and_run_once(make_copy)
            if run is not None:
                return run

    def _try_reserve_and_run_once(self, make_copy: CopyFactory) -> JobRun | None:
        """Reserves claims and runs the job on them. Returns None if the job could not start, and must be retried."""
        # 1. Request claims, except on nodes that have failed. Stop waiting when such a node is due for a retry.
        now = time.monotonic()
        faults = self._backoff.active_faults(now)
        waited_s = 0.0 if self._is_first_try else now - self._began_at
        self._is_first_try = False
        wait_s = min(self._deadline, self._backoff.next_retry_at(now)) - now
        request = build_reserve_call_arguments(self._spec, generate_claim_id(), [*faults]) | wait_arguments(
            wait_s, waited_s
        )
        typing_s = _TYPING_SECONDS if self._observer.may_prompt else 0.0
        request["adopt_s"] = max(request.get("ttl_s", 60), typing_s)
        try:
            stream, answer = self._agent.wait_for_claims(request, self._observer.on_waiting)
        except NotReserved as refusal:
            return self._raise_or_wait_after_refused_reservation(refusal, now)
        except UnknownNode:
            if not faults or not wait_s > 0:
                raise
            # One of the nodes to avoid is no longer known to the cluster. Clear the list of failed nodes, and retry.
            self._backoff = NodeBackoff()
            return None

        # 2. Run the job, unless one of the granted nodes cannot run jobs at all.
        with contextlib.closing(stream):
            claims = answer["claims"]
            node_faults = _errors_for_nodes_unable_to_run_jobs(claims)
            if not node_faults:
                self._observer.on_granted(answer)
                spec = self._spec
                spec = spec.replace(variables={**spec.variables, **encode_variables(model_server_variables(answer))})
                spec = spec.replace(terms=spec.terms.replace(skips_foreign=self._skips_arch_mismatch))
                run = JobRun(spec, claims, request["handover"], make_copy)
                run.run(warn=self._observer.on_warning, on_started=stream.close)
                node_faults = {rank: end for rank, end in run.ends.items() if end.skip or end.lacks_files}
                # A job with several copies is not retried once it has started.
                if not node_faults or (run.has_started and len(claims) > 1):
                    return run

        # 3. Avoid the faulty nodes in the next try.
        for rank, end in node_faults.items():
            self._record_node_fault(claims[rank], end)
        return None

    def _record_node_fault(self, claim: Mapping[str, Any], end: CopyEnded) -> None:
        """Avoids a node on which the job could not start, and tells the user about it."""
        is_new_fault = self._backoff.record_fault(claim["node_id"], claim["name"], end, time.monotonic())
        self._saw_arch_mismatch |= end.is_foreign
        # If the user chose this node and it lacks the job's files, the job is about to fail with that error. Do not
        # print the same message twice.
        becomes_final_error = end.lacks_files and "node" in self._spec.request
        if is_new_fault and not becomes_final_error:
            self._observer.on_node_skipped(end.error_message)

    def _raise_or_wait_after_refused_reservation(self, refusal: NotReserved, asked_at: float) -> None:
        """Decides what to do after the agent has refused to reserve resources for the job.

        If nodes on which the job failed earlier may still work, it waits until they can be tried again, and returns.
        Otherwise it raises the error that ends the job.
        """
        faults = self._backoff.active_faults(asked_at)
        now = time.monotonic()
        # The refusal is final if no node was skipped, the request was cancelled, or the wait for busy nodes timed out.
        if not faults or refusal.verdict == "cancelled" or (refusal.verdict == "busy" and now >= self._deadline):
            raise refusal

        # Waiting does not help if every suitable node lacks the job's files, or has the wrong CPU architecture.
        names_node = "node" in self._spec.request
        file_faults = [
            *self._backoff.faults_if_all_nodes_lack_job_files([*faults], asked_at, names_node=names_node).values()
        ]
        if refusal.verdict == "infeasible" and file_faults:
            if self._saw_arch_mismatch:
                # No node can run the program. Start it anyway, so that it fails as it would in a shell.
                self._skips_arch_mismatch = False
                self._saw_arch_mismatch = False
                self._backoff.clear_missing_file_faults()
                self._deadline = max(self._deadline, now + _RELEASE_SECONDS)
                return
            raise Refused("\n".join(fault.reason for fault in file_faults), hint=file_faults[-1].hint)

        # Otherwise wait until a skipped node is due for a retry, if there is time left.
        skipped_names = ", ".join(fault.name for fault in faults.values())
        if now >= self._deadline:
            raise NoMatch(
                f"no other node fits; skipped: {skipped_names}",
                hint="a node needs a current agent, and `ssh NODE true` must work; see ~/.ssh/config",
            )
        while (remaining_s := min(self._deadline, self._backoff.next_retry_at(asked_at)) - time.monotonic()) > 0:
            self._observer.on_waiting(f"waiting for another try on {skipped_names}", time.monotonic() - self._began_at)
            time.sleep(min(remaining_s, 1.0))


def _errors_for_nodes_unable_to_run_jobs(claims: Sequence[Mapping[str, Any]]) -> dict[int, CopyEnded]:
    """Returns an error, by rank, for each claim whose node cannot run jobs: its agent is too old, or has no socket."""
    reasons = {rank: _TOO_OLD.format(claim["name"]) for rank, claim in enumerate(claims) if "launch" not in claim}
    for rank, claim in enumerate(claims):
        if "launch" in claim and not claim["launch"]["socket"]:
            reasons[rank] = f"{claim['name']} is a program that runs no jobs"
    return {rank: exit_report_for_error(TryAgain(reason), skip=True) for rank, reason in reasons.items()}
