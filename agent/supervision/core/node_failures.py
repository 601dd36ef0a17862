"""`FailureMemory`: the nodes on which a supervisor's workers have failed. They pause, and then come last."""

from __future__ import annotations

import math
from typing import NamedTuple

# Limit in seconds of the pause after failed starts. It begins at 1 s, and doubles.
_LONGEST_PAUSE = 60
# Seconds after a node's last failure from which its failures count no more. It spans two lives of a worker that takes
# minutes to load and to die.
FORGET_SECONDS = 1800


class _NodeFailures(NamedTuple):
    """`streak`: failures since a worker proved itself here. `blame` outlasts that proof.

    `loads`: failed loads since one succeeded here. They pause nothing, because `on_demand` has its own backoff.
    """

    streak: int = 0
    until: float = -math.inf
    blame: float = 0
    loads: int = 0


def _pause(failures: int) -> int:
    return 0 if failures < 1 else min(_LONGEST_PAUSE, 1 << min(failures - 1, 16))


class FailureMemory:
    """The failures by node id. None stands for the queued starts."""

    def __init__(self, count: int) -> None:
        self._count = max(1, count)
        self._nodes: dict[str | None, _NodeFailures] = {}
        self._overall = _NodeFailures()
        """Counts the nodes that have failed since a worker last proved itself. Its pause holds for all nodes."""

    def __len__(self) -> int:
        return len(self._nodes)

    def streak(self, node_id: str | None) -> int:
        return self._of(node_id).streak

    def blame(self, node_id: str) -> int:
        """Returns the rank of a node for a new worker; 0 is best."""
        return int(self._of(node_id).blame)

    def blamed_nodes(self) -> list[str]:
        return [key for key in self._nodes if key is not None and self.blame(key)]

    def failed_nodes(self, times: int = 1) -> frozenset[str]:
        """Returns the nodes whose latest loads have failed, at least so many `times`."""
        return frozenset(key for key, each in self._nodes.items() if key is not None and each.loads >= times)

    def is_paused(self, node_id: str | None, now: float) -> bool:
        return now < self._of(node_id).until

    def paused_nodes(self, now: float) -> tuple[str, ...]:
        return tuple(key for key in self._nodes if key is not None and self.is_paused(key, now))

    def pauses_all(self, now: float) -> bool:
        return now < self._overall.until

    def refused(self, node_id: str | None, now: float) -> None:
        """Notes a start that got no claim. Another job may have been faster, so the node gets no blame."""
        streak = self.streak(node_id) + 1
        self._nodes[node_id] = self._of(node_id)._replace(streak=streak, until=now + _pause(streak))

    def load_failed(self, node_id: str | None, now: float) -> None:
        known = self._of(node_id)
        self._nodes[node_id] = known._replace(until=max(known.until, now), loads=known.loads + 1)

    def failed(self, node_id: str | None, now: float, *, has_served: bool = False) -> None:
        """Notes a worker that never proved itself. The first that has served is replaced without a pause."""
        streak, _, blame, loads = self._of(node_id)
        pause = _pause(streak if has_served else streak + 1)
        self._nodes[node_id] = _NodeFailures(streak + 1, now + pause, blame, loads + 1)
        self.blamed(node_id, now, is_crash=has_served)
        if not streak:  # beyond `count` failed nodes all starts pause, or a bad command would race over the cluster
            failed = self._overall.streak
            self._overall = _NodeFailures(failed + 1, now + _pause(failed // self._count))

    def blamed(self, node_id: str | None, now: float, *, is_crash: bool = False) -> None:
        """Ranks a node lower. A crash counts half: one may be a cancel, and a lost spread is never restored."""
        streak, until, blame, loads = self._of(node_id)
        self._nodes[node_id] = _NodeFailures(streak, max(until, now), blame + (0.5 if is_crash else 1), loads)

    def succeeded(self, node_id: str | None, now: float) -> None:
        if node_id in self._nodes:
            self._nodes[node_id] = _NodeFailures(0, now, self._nodes[node_id].blame)

    def resume_all(self) -> None:
        self._overall = _NodeFailures()

    def forget_old(self, now: float) -> None:
        self._nodes = {key: each for key, each in self._nodes.items() if now < each.until + FORGET_SECONDS}

    def _of(self, node_id: str | None) -> _NodeFailures:
        return self._nodes.get(node_id, _NodeFailures())
