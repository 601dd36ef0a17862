"""`FlushingTasks`: tracks the tasks whose command has exited, and whose keeper waits for the disk. No I/O.

Such a task has released its claim, so the next one starts. On a slow disk, the keepers of a sweep would pile up until
the user has no process left. The record is not stored, because the nodes report it again after a restart.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from ..attempt import RUNNING, TaskAttempt

# While more tasks of one array flush on a node, that array starts no task there.
MAX_FLUSHING_TASKS = 16


class FlushingTasks:
    """`attempts` is a live view of the attempts in progress, by claim id."""

    def __init__(self, attempts: Mapping[str, TaskAttempt]) -> None:
        self._attempts = attempts
        self._ranks: dict[int, dict[str, set[int]]] = {}
        """The ranks of the copies that have begun to flush, by job and claim id."""

    def record_flush_start(self, attempt: TaskAttempt, rank: int) -> None:
        self._ranks.setdefault(attempt.job, {}).setdefault(attempt.claim_id, set()).add(rank)

    def record_attempt_end(self, attempt: TaskAttempt) -> None:
        ranks_by_claim = self._ranks.get(attempt.job, {})
        ranks_by_claim.pop(attempt.claim_id, None)
        if not ranks_by_claim:
            self._ranks.pop(attempt.job, None)

    def is_flushing(self, attempt: TaskAttempt) -> bool:
        """Returns True if all that is left of the attempt is the flush."""
        return 0 < len(self._flushing_ranks(attempt)) == len(attempt.open_ranks)

    def congested_nodes(self, job: int) -> dict[str, str]:
        """Returns the ids of the nodes on which too many tasks of a job flush, with the reasons."""
        counts = Counter[tuple[str, str]]()
        for claim_id in self._ranks.get(job, ()):
            attempt = self._attempts[claim_id]
            counts.update({(attempt.node_ids[rank], attempt.nodes[rank]) for rank in self._flushing_ranks(attempt)})
        return {
            node_id: f"{name} is left out while {count} tasks wait for its disks"
            for (node_id, name), count in counts.items()
            if count > MAX_FLUSHING_TASKS
        }

    def _flushing_ranks(self, attempt: TaskAttempt) -> list[int]:
        ranks = self._ranks.get(attempt.job, {}).get(attempt.claim_id, ())
        return [rank for rank in ranks if attempt.stages[rank] == RUNNING]
