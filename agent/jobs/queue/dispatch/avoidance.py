"""Tracks which nodes a queue's requests avoid, and why. `claim_requests` updates and reads these records. No I/O.

A node is avoided for one of six reasons:

    reason                            avoided by                                   recorded in
    its link is down                  all jobs, until a login succeeds             `RunnerLinks.link_errors`
    a copy could not start there      the job's kind, for 2 s to a minute          `NodeFaultsOfJobKind.backoff`
    it cannot run the program         the job, if another node fits                `NodeFaultsOfJob.wrong_arch_nodes`
    tasks fail there at once          the job, for 5 minutes or more               `NodeFaultsOfJob.failing_nodes`
    too many tasks flush there        the job, until enough of them have ended     `FlushingTasks.congested_nodes`
    the task has failed there         the task's retry, if another node fits       `TaskAttempt.failed_node_ids`

The peak memory of earlier runs excludes nodes too. The agent applies that rule, and `NodeFaultsOfJobKind` says when to
drop the rule.

Avoiding nodes must not keep a job waiting forever. The queue does not know which nodes fit, so only a refusal tells it
that no other node does. `ClaimRequests.handle_refusal` then drops one reason at a time. Only one reason can fail a job:
if its files are missing on every node that fits, waiting would hide a mistake.

Example: task 0 of an array fails on node `a`. Its retry gets a request that avoids `a`, and task 1 gets a second
request that does not. If the first is refused because only `a` fits, the retry may go anywhere, and the two requests
become one again.

Nodes are given by their ids, and times by the monotonic clock. The records are not stored: after a restart, the queue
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

# Waiting jobs avoid nodes with less free memory than their earlier runs used, but only until none of them has got
# resources for this many seconds. Without this limit, one task that filled a node's memory would keep all similar tasks
# off that node for a week.
_PEAK_MEMORY_SECONDS = 300.0


class NodeFaultsOfJobKind:
    """Tracks which nodes to avoid for one job kind: a group of jobs with equal resource needs."""

    def __init__(self) -> None:
        self.backoff: NodeBackoff = NodeBackoff()
        """The nodes that are avoided for a while because a task could not start on them."""
        self._last_failed_job: dict[str, int] = {}
        """By node id, the job that most recently failed to start on that node."""
        self._use_peak_memory_until = math.inf
        """Until this time, the jobs avoid nodes with less free memory than their earlier runs needed.

        It is infinite while no countdown runs: before the jobs begin to wait, and again when one gets resources in
        time.
        """

    def should_filter_nodes_by_peak_memory(self, now: float) -> bool:
        return now < self._use_peak_memory_until

    def disable_peak_memory_filter(self) -> None:
        self._use_peak_memory_until = -math.inf

    def start_peak_memory_filter_timeout(self, now: float) -> None:
        """Limits how long the waiting jobs avoid nodes with less free memory than their earlier runs needed.

        If that countdown is already running, it is not restarted.
        """
        self._use_peak_memory_until = min(self._use_peak_memory_until, now + _PEAK_MEMORY_SECONDS)

    def cancel_peak_memory_filter_timeout(self, now: float) -> None:
        """Stops the countdown after which jobs may use nodes with less free memory than their earlier runs needed.

        Call this when a job has got resources. A countdown that has already expired stays expired.
        """
        if self.should_filter_nodes_by_peak_memory(now):
            self._use_peak_memory_until = math.inf

    def avoid_node_after_failed_launch(
        self, attempt: TaskAttempt, rank: int, end: CopyEnded, now: float, files_timeout_s: float
    ) -> None:
        """Avoids the node on which the copy `rank` of an attempt failed to start, for a backoff period.

        `files_timeout_s` is the number of seconds within which missing files may still reappear.
        """
        node_id = attempt.node_ids[rank]
        self.backoff.record_fault(node_id, attempt.nodes[rank], end, now, files_timeout_s)
        self._last_failed_job[node_id] = attempt.job

    def failure_reason_or_retry_avoided_nodes(
        self, job: int, avoided: Sequence[str], asked_at: float, now: float, *, names_node: bool
    ) -> str | None:
        """Decides whether a job fails for missing files, given that no node outside `avoided` can run it.

        Returns why the job fails, or None to keep waiting.

        The job fails only if it has itself found its files missing on each avoided node. A node on which only another
        job failed is tried again, because that failure may have been specific to that job, such as a bad log path.
        """
        lacking = self.backoff.faults_if_all_nodes_lack_job_files(avoided, asked_at, names_node=names_node)
        untried = [node_id for node_id in lacking if self._last_failed_job[node_id] != job]
        # Stop avoiding the nodes that this job has not tried. If it has tried them all, it fails; then stop avoiding
        # all of them, so that the next job can try each one.
        for node_id in untried or lacking:
            self.backoff.end_backoff(node_id, now)
        if lacking and not untried:
            return "; ".join(fault.reason for fault in lacking.values())
        return None


class NodeFaultsOfJob:
    """Tracks which nodes one job should avoid, and why."""

    def __init__(self) -> None:
        self.failing_nodes: FailingNodes = FailingNodes()
        """The nodes on which the job's tasks fail right after they start."""
        self.wrong_arch_nodes: dict[str, str] = {}
        """The nodes whose processor cannot run the program, with the reasons."""
        self.skips_wrong_arch: bool = True
        """True while the job avoids nodes whose processor cannot run its program.

        It turns False if no other node is left. The job's tasks then start anyway, and fail.
        """
        self.started_on: set[str] = set()
        """The nodes on which a task of the job has started, and which can therefore run the program."""
        self.has_failed: bool = False
        """True once a task has failed. Until then, all tasks of the job avoid the same nodes."""
        self.unrestricted_retries: set[int] = set()
        """The tasks whose next retry may return to a node on which the task has failed, because no other node fits."""

    def avoided_nodes(self, now: float, busy_nodes: Iterable[str]) -> dict[str, str]:
        """Returns the nodes that all tasks of the job avoid, with the reasons.

        `busy_nodes` are the nodes on which a task of the job is starting or running.
        """
        return self.failing_nodes.avoided_nodes(now, busy_nodes) | self.wrong_arch_nodes

    def clear_node_faults(self) -> None:
        self.failing_nodes = FailingNodes()
        self.wrong_arch_nodes = {}
        self.skips_wrong_arch = True

    def allow_wrong_arch_nodes_if_no_other_fits(
        self, kind: NodeFaultsOfJobKind, avoided: Sequence[str], asked_at: float
    ) -> None:
        """Stops avoiding the nodes of the wrong CPU architecture, if no other node can run the job's program either.

        The job then starts and fails, so that the user gets a log and an exit code.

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
        """Updates the nodes' failure counts after an attempt (one run of a task).

        A success counts for all nodes of the attempt. A failure counts only against the node whose copy failed first.
        """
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
