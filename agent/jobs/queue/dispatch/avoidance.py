"""The nodes that a queue's requests avoid, and why. `claim_requests` feeds these records, and reads them. Pure.

A node is avoided for one of five reasons:

    reason                            avoided by                                   recorded in
    its link is down                  all jobs, until a login succeeds             `RunnerLinks.link_errors`
    a copy could not start there      the job's kind, for 2 s to a minute          `JobKindFaults.backoff`
    it cannot run the program         the job, if another node fits                `JobFaults.wrong_arch_nodes`
    tasks fail there at once          the job, for 5 minutes or more               `JobFaults.failing_nodes`
    the task has failed there         the task's retry, if another node fits       `TaskAttempt.failed_node_ids`

The peak memory of earlier runs excludes nodes too. The agent applies that rule, and `JobKindFaults` says when to drop
it.

Avoiding nodes must not keep a job waiting for ever. The queue does not know which nodes fit, so it learns from the
refusal that no other does. `ClaimRequests.handle_refusal` then gives up one reason at a time. Only one reason can fail
a job: if its files are missing on every node that fits, waiting would hide a mistake.

Example: task 0 of an array fails on node `a`. Its retry gets a request that avoids `a`, and task 1 gets a second
request that does not. If the first is refused because only `a` fits, the retry may go anywhere, and the two requests
become one again.

Nodes are given by their ids, and times by the steady clock. The records are not stored: after a restart, the queue
knows only where each task has failed.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from ...claiming.node_backoff import NodeBackoff
from ...model.keeper_messages import CopyEnded
from ..attempt import TaskAttempt, describe_exit_code
from ..batch import DONE, FAILED
from .failing_nodes import FailingNodes

# Seconds without a grant after which a kind no longer heeds the peak memory of earlier runs. One task that has filled a
# node's memory would keep the rest of its sweep from that node for a week.
_PEAK_SECONDS = 300.0


class JobKindFaults:
    """The reasons to avoid nodes that all jobs of one kind share."""

    def __init__(self) -> None:
        self.backoff: NodeBackoff = NodeBackoff()
        """The nodes on which a copy could not start."""
        self._tried_for: dict[str, int] = {}
        """For each of those nodes, the job that last failed to start there."""
        self._peaks_until = math.inf
        """The time from which earlier peaks exclude no node. A grant before that time resets it to infinity."""

    def uses_peak_memory(self, now: float) -> bool:
        return now < self._peaks_until

    def ignore_peak_memory(self) -> None:
        self._peaks_until = -math.inf

    def record_waiting(self, now: float) -> None:
        """Notes that the kind waits for a grant. Starts the timer of `_PEAK_SECONDS`, unless it is running."""
        self._peaks_until = min(self._peaks_until, now + _PEAK_SECONDS)

    def record_grant(self, now: float) -> None:
        """Notes a grant. A kind that has stopped heeding peaks does not begin again."""
        if self.uses_peak_memory(now):
            self._peaks_until = math.inf

    def record_start_failure(
        self, attempt: TaskAttempt, rank: int, end: CopyEnded, now: float, files_timeout_s: float
    ) -> None:
        """Leaves the node of this copy out. `files_timeout_s`: seconds for which missing files may still come back."""
        node_id = attempt.node_ids[rank]
        self.backoff.record_fault(node_id, attempt.nodes[rank], end, now, files_timeout_s)
        self._tried_for[node_id] = attempt.job

    def handle_infeasible_request(
        self, job: int, avoided: Sequence[str], asked_at: float, now: float, *, names_node: bool
    ) -> str | None:
        """Takes the refusal of a request that `avoided` these nodes. Returns why the job fails, or None if it waits on.

        A job fails only if it has itself found its files missing on each node. The fault may lie with another job of
        the kind, such as that job's log. So the nodes that only other jobs have tried get another try.
        """
        lacking = self.backoff.faults_if_all_lack_files(avoided, asked_at, names_node=names_node)
        untried = [node_id for node_id in lacking if self._tried_for[node_id] != job]
        for node_id in untried or lacking:  # if this job fails, the next job of the kind tries them all
            self.backoff.end_backoff(node_id, now)
        if lacking and not untried:
            return "; ".join(fault.reason for fault in lacking.values())
        return None


class JobFaults:
    """The reasons to avoid nodes that belong to one job."""

    def __init__(self) -> None:
        self.failing_nodes: FailingNodes = FailingNodes()
        """The nodes on which the job's tasks fail at once."""
        self.wrong_arch_nodes: dict[str, str] = {}
        """The nodes whose processor cannot run the program, with the reasons."""
        self.skips_wrong_arch: bool = True
        """False once no node can run the program. Its tasks then start all the same, and fail."""
        self.started_on: set[str] = set()
        """The nodes on which a task has started, so they can run the program."""
        self.has_failed: bool = False
        """True once a task has failed. Until then, all tasks of the job avoid the same nodes."""
        self.unrestricted_retries: set[int] = set()
        """The tasks whose next retry may return to a node on which it has failed, because no other node fits."""

    def avoided_nodes(self, now: float, busy: Iterable[str]) -> dict[str, str]:
        """Returns the nodes that all tasks avoid, with the reasons. `busy`: those on which the job has an attempt."""
        return self.failing_nodes.avoided_nodes(now, busy) | self.wrong_arch_nodes

    def clear_node_faults(self) -> None:
        self.failing_nodes = FailingNodes()
        self.wrong_arch_nodes = {}
        self.skips_wrong_arch = True

    def handle_infeasible_request(self, kind: JobKindFaults, avoided: Sequence[str], asked_at: float) -> None:
        """Stops skipping the `wrong_arch_nodes` if no node can run the program.

        The user then gets a log and an exit code.

        The job keeps waiting while some node might run the program: a node that is avoided only for a temporary fault,
        or a node that has run it before and may be rebooting.
        """
        without_files = (
            node_id for node_id, fault in kind.backoff.active_faults(asked_at).items() if fault.lacks_files
        )
        unfit = {*self.wrong_arch_nodes, *without_files}
        if unfit >= {*avoided, *self.started_on}:
            self.wrong_arch_nodes = {}
            self.skips_wrong_arch = False

    def record_attempt_end(self, attempt: TaskAttempt, now: float) -> None:
        """Notes how an attempt has fared on its nodes. Of several copies, only the one that failed counts."""
        end = attempt.verdict
        if attempt.task_state == DONE:
            for node_id in attempt.node_ids:
                self.failing_nodes.record_success(node_id)
        elif attempt.task_state == FAILED and end is not None:
            self.has_failed = True
            rank = attempt.failed_rank or 0
            self.failing_nodes.record_failure(
                attempt.node_ids[rank],
                attempt.nodes[rank],
                task=attempt.task,
                seconds=(end.wall_ms or 0) / 1000,
                why=describe_exit_code(end.code),
                now=now,
            )
