"""Reserves claims for a foreground job and runs it. If the job cannot start on a node, other nodes are tried."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from typing import Any

from ...client.claim import NotReserved
from ...client.models.engine_jobs import job_variables
from ...errors import NoMatch, Refused, TryAgain, UnknownNode
from ...protocol.claim_ids import new_id
from ..claiming.agent_client import JobClient, reserve_arguments, wait_arguments
from ..claiming.node_backoff import NodeBackoff
from ..model.keeper_messages import CopyEnded, end_with_error
from ..model.spec import JobSpec, encode_variables
from .job_run import CopyFactory, JobRun

_TOO_OLD = "the agent of {} cannot run jobs until it is upgraded"
# If the user may have to type an ssh password, the job gets at least this many seconds to take over its claims. The
# time is limited, so that a `shoal exec` that is suspended when its claims are granted does not block other users.
_TYPING_SECONDS = 120.0
# Seconds that a retried job may wait until the claims of its previous try have been released.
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
        self._agent, self._spec, self._observer = agent, spec, observer
        self._began_at = time.monotonic()
        self._deadline = self._began_at + wait_s
        self._backoff = NodeBackoff(never_retry=not wait_s)
        self._is_first_try, self._saw_arch_mismatch = True, False
        self._skips_arch_mismatch = "node" not in spec.request

    def reserve_and_run(self, make_copy: CopyFactory) -> JobRun:
        """Reserves resources and runs the job. Returns the run, after the job has finished or a signal has aborted it.

        Raises:
            NotReserved: no node fits, or none became free in time.
            NoMatch: the job could not start on any node that fits.
            Refused: each node that fits lacks the job's directory or virtual environment.
        """
        while True:
            run = self._try_once(make_copy)
            if run is not None:
                return run

    def _try_once(self, make_copy: CopyFactory) -> JobRun | None:
        now = time.monotonic()
        faults, is_first, self._is_first_try = self._backoff.active_faults(now), self._is_first_try, False
        # The request ends when a node is due for another try.
        seconds = min(self._deadline, self._backoff.next_retry_at(now)) - now
        request = reserve_arguments(self._spec, new_id(), [*faults]) | wait_arguments(
            seconds, 0.0 if is_first else now - self._began_at
        )
        request["adopt_s"] = max(request.get("ttl_s", 60), _TYPING_SECONDS * self._observer.may_prompt)
        try:
            stream, answer = self._agent.wait_for_claims(request, self._observer.on_waiting)
        except NotReserved as refusal:
            return self._handle_refusal(refusal, now)
        except UnknownNode:
            if not faults or not seconds > 0:
                raise
            self._backoff = NodeBackoff()  # a node that was left out has been forgotten
            return None
        with contextlib.closing(stream):
            claims, spec = answer["claims"], self._spec
            old = {rank: _TOO_OLD.format(claim["name"]) for rank, claim in enumerate(claims) if "launch" not in claim}
            deaf = (rank for rank, claim in enumerate(claims) if rank not in old and not claim["launch"]["socket"])
            unfit = old | {rank: f"{claims[rank]['name']} is a program that runs no jobs" for rank in deaf}
            ends = {rank: end_with_error(TryAgain(text), skip=True) for rank, text in unfit.items()}
            if not ends:
                self._observer.on_granted(answer)
                spec = spec.replace(variables={**spec.variables, **encode_variables(job_variables(answer))})
                spec = spec.replace(terms=spec.terms.replace(skips_foreign=self._skips_arch_mismatch))
                run = JobRun(spec, claims, request["handover"], make_copy)
                run.run(warn=self._observer.on_warning, on_started=stream.close)
                ends = {rank: end for rank, end in run.ends.items() if end.skip or end.lacks_files}
                if not ends or (run.has_started and len(claims) > 1):
                    return run
        for rank, end in ends.items():
            self._record_node_fault(claims[rank], end)
        return None

    def _record_node_fault(self, claim: Mapping[str, Any], end: CopyEnded) -> None:
        is_news = self._backoff.record_fault(claim["node_id"], claim["name"], end, time.monotonic())
        self._saw_arch_mismatch |= end.is_foreign
        is_last_word = end.lacks_files and "node" in self._spec.request
        if is_news and not is_last_word:
            self._observer.on_node_skipped(end.error_message)

    def _handle_refusal(self, refusal: NotReserved, asked_at: float) -> None:
        """Raises the final error, or waits until it is time for the next try."""
        faults, now = self._backoff.active_faults(asked_at), time.monotonic()
        if not faults or refusal.verdict == "cancelled" or (refusal.verdict == "busy" and now >= self._deadline):
            raise refusal
        names_node = "node" in self._spec.request
        lacking = [*self._backoff.faults_if_all_lack_files([*faults], asked_at, names_node=names_node).values()]
        if refusal.verdict == "infeasible" and lacking:
            if (
                self._saw_arch_mismatch
            ):  # no node can run the program, so it starts all the same, and fails as in a shell
                self._skips_arch_mismatch = self._saw_arch_mismatch = False
                self._backoff.clear_missing_file_faults()
                self._deadline = max(self._deadline, now + _RELEASE_SECONDS)
                return
            raise Refused("\n".join(fault.reason for fault in lacking), hint=lacking[-1].hint)
        if now >= self._deadline:
            raise NoMatch(
                f"no other node fits; skipped: {', '.join(fault.name for fault in faults.values())}",
                hint="a node needs a current agent, and `ssh NODE true` must work; see ~/.ssh/config",
            )
        text = f"waiting for another try on {', '.join(fault.name for fault in faults.values())}"
        while (left := min(self._deadline, self._backoff.next_retry_at(asked_at)) - time.monotonic()) > 0:
            self._observer.on_waiting(text, time.monotonic() - self._began_at)
            time.sleep(min(left, 1.0))
