"""Tracks the nodes on which a service's workers have failed, so that new workers avoid them.

A failure can have three effects:

    backoff          The node gets no new worker for 1 s, and for twice as long after each further failure.
    penalty          After the backoff, the node ranks below the nodes without failures.
    cluster backoff  Once workers have failed on more nodes than the service wants workers, all starts are delayed.
"""

from __future__ import annotations

import math
from typing import NamedTuple

# Maximum backoff in seconds after failed starts. The backoff begins at 1 s, and doubles with each failure.
_MAX_BACKOFF_SECONDS = 60
# Seconds after which a node's failures are forgotten, unless there is a new one. This is long enough to notice two
# failures in a row of a worker that takes minutes to load and crash.
FAILURE_EXPIRY_SECONDS = 1800


class _NodeFailureRecord(NamedTuple):
    """The recent failures of one service's workers on one node."""

    consecutive_failures: int = 0
    """The number of failed or refused starts since a worker last became stable on this node."""
    backoff_until: float = -math.inf
    """The time until which the node gets no new worker. The record expires `FAILURE_EXPIRY_SECONDS` after this time."""
    penalty: float = 0
    """A score that makes the node less preferred for new workers. A later successful worker does not reset it."""
    failed_loads: int = 0
    """The number of workers that have failed to start up on this node since one last succeeded.

    This counter causes no backoff, because on-demand services have a backoff of their own.
    """


def _backoff_seconds(failures: int) -> int:
    return 0 if failures < 1 else min(_MAX_BACKOFF_SECONDS, 1 << min(failures - 1, 16))


class NodeFailureTracker:
    """Keeps the backoff and the penalty of each node on which the service's workers have failed.

    The node id None stands for all starts that name no node, and wait in the cluster's wait queue.
    """

    def __init__(self, worker_count: int) -> None:
        self._worker_count = max(1, worker_count)
        self._records: dict[str | None, _NodeFailureRecord] = {}
        self._cluster_record = _NodeFailureRecord()
        """Counts the nodes that have failed since a worker last became stable. Its backoff applies to all nodes."""

    def __len__(self) -> int:
        return len(self._records)

    def consecutive_failures(self, node_id: str | None) -> int:
        return self._record_of(node_id).consecutive_failures

    def penalty(self, node_id: str) -> int:
        """Returns the node's penalty for recent failures, rounded down. New workers prefer the lowest penalty."""
        return int(self._record_of(node_id).penalty)

    def penalized_nodes(self) -> list[str]:
        return [key for key in self._records if key is not None and self.penalty(key)]

    def nodes_with_failed_loads(self, at_least: int = 1) -> frozenset[str]:
        """Returns the nodes on which `at_least` workers in a row have failed to start up, with no success since."""
        return frozenset(
            key for key, each in self._records.items() if key is not None and each.failed_loads >= at_least
        )

    def is_in_backoff(self, node_id: str | None, now: float) -> bool:
        return now < self._record_of(node_id).backoff_until

    def nodes_in_backoff(self, now: float) -> tuple[str, ...]:
        return tuple(key for key in self._records if key is not None and self.is_in_backoff(key, now))

    def is_in_cluster_backoff(self, now: float) -> bool:
        return now < self._cluster_record.backoff_until

    def record_refused_start(self, node_id: str | None, now: float) -> None:
        """Puts a node in backoff after it has refused the resources for a worker.

        The node gets no penalty, because another job may simply have taken the resources first.
        """
        streak = self.consecutive_failures(node_id) + 1
        self._records[node_id] = self._record_of(node_id)._replace(
            consecutive_failures=streak, backoff_until=now + _backoff_seconds(streak)
        )

    def record_failed_load(self, node_id: str | None, now: float) -> None:
        """Counts a worker that failed to load on the node. This causes neither a backoff nor a penalty."""
        known = self._record_of(node_id)
        self._records[node_id] = known._replace(
            backoff_until=max(known.backoff_until, now), failed_loads=known.failed_loads + 1
        )

    def record_failed_worker(self, node_id: str | None, now: float, *, has_served: bool = False) -> None:
        """Gives a node a backoff and a penalty, because a worker there has failed before it became stable."""
        streak, _, blame, loads = self._record_of(node_id)
        pause = _backoff_seconds(streak if has_served else streak + 1)
        self._records[node_id] = _NodeFailureRecord(streak + 1, now + pause, blame, loads + 1)
        self.penalize(node_id, now, is_crash=has_served)
        if (
            not streak
        ):  # beyond `worker_count` failed nodes all starts pause, or a bad command would race over the cluster
            failed = self._cluster_record.consecutive_failures
            self._cluster_record = _NodeFailureRecord(failed + 1, now + _backoff_seconds(failed // self._worker_count))

    def penalize(self, node_id: str | None, now: float, *, is_crash: bool = False) -> None:
        """Makes a node less preferred for new workers.

        A crash gets only half a penalty, so a single crash has no effect. The worker may merely have been cancelled by
        a user, and avoiding its node would leave the workers unevenly spread, which is never corrected.
        """
        streak, until, blame, loads = self._record_of(node_id)
        self._records[node_id] = _NodeFailureRecord(streak, max(until, now), blame + (0.5 if is_crash else 1), loads)

    def record_success(self, node_id: str | None, now: float) -> None:
        """Ends the node's backoff and resets its failure counters. The node keeps its penalty."""
        if node_id in self._records:
            self._records[node_id] = _NodeFailureRecord(0, now, self._records[node_id].penalty)

    def reset_cluster_backoff(self) -> None:
        self._cluster_record = _NodeFailureRecord()

    def drop_expired_records(self, now: float) -> None:
        self._records = {
            key: each for key, each in self._records.items() if now < each.backoff_until + FAILURE_EXPIRY_SECONDS
        }

    def _record_of(self, node_id: str | None) -> _NodeFailureRecord:
        return self._records.get(node_id, _NodeFailureRecord())
