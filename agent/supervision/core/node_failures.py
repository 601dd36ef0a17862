"""`NodeFailureTracker`: the nodes on which a supervisor's workers have failed. They pause, and then come last."""

from __future__ import annotations

import math
from typing import NamedTuple

# Limit in seconds of the pause after failed starts. It begins at 1 s, and doubles.
_MAX_BACKOFF_SECONDS = 60
# Seconds after a node's last failure from which its failures count no more. It spans two lives of a worker that takes
# minutes to load and to die.
FAILURE_EXPIRY_SECONDS = 1800


class _NodeFailureRecord(NamedTuple):
    """`consecutive_failures`: failures since a worker proved itself here. `penalty` outlasts that proof.

    `failed_loads`: failed loads since one succeeded here. They pause nothing, because `on_demand` has its own backoff.
    """

    consecutive_failures: int = 0
    backoff_until: float = -math.inf
    penalty: float = 0
    failed_loads: int = 0


def _backoff_seconds(failures: int) -> int:
    return 0 if failures < 1 else min(_MAX_BACKOFF_SECONDS, 1 << min(failures - 1, 16))


class NodeFailureTracker:
    """The failures by node id. None stands for the queued starts."""

    def __init__(self, worker_count: int) -> None:
        self._worker_count = max(1, worker_count)
        self._records: dict[str | None, _NodeFailureRecord] = {}
        self._cluster_record = _NodeFailureRecord()
        """Counts the nodes that have failed since a worker last proved itself. Its pause holds for all nodes."""

    def __len__(self) -> int:
        return len(self._records)

    def consecutive_failures(self, node_id: str | None) -> int:
        return self._record_of(node_id).consecutive_failures

    def penalty(self, node_id: str) -> int:
        """Returns the rank of a node for a new worker; 0 is best."""
        return int(self._record_of(node_id).penalty)

    def penalized_nodes(self) -> list[str]:
        return [key for key in self._records if key is not None and self.penalty(key)]

    def nodes_with_failed_loads(self, at_least: int = 1) -> frozenset[str]:
        """Returns the nodes whose latest loads have failed, at least so many `at_least`."""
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
        """Notes a start that got no claim. Another job may have been faster, so the node gets no blame."""
        streak = self.consecutive_failures(node_id) + 1
        self._records[node_id] = self._record_of(node_id)._replace(
            consecutive_failures=streak, backoff_until=now + _backoff_seconds(streak)
        )

    def record_failed_load(self, node_id: str | None, now: float) -> None:
        known = self._record_of(node_id)
        self._records[node_id] = known._replace(
            backoff_until=max(known.backoff_until, now), failed_loads=known.failed_loads + 1
        )

    def record_failed_worker(self, node_id: str | None, now: float, *, has_served: bool = False) -> None:
        """Notes a worker that never proved itself. The first that has served is replaced without a pause."""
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
        """Ranks a node lower. A crash counts half: one may be a cancel, and a lost spread is never restored."""
        streak, until, blame, loads = self._record_of(node_id)
        self._records[node_id] = _NodeFailureRecord(streak, max(until, now), blame + (0.5 if is_crash else 1), loads)

    def record_success(self, node_id: str | None, now: float) -> None:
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
