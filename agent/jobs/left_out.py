"""`LeftOut`: the nodes on which a job could not start, and when each is tried again. Pure: the time is an argument."""

from __future__ import annotations

import math

from .values import Plain

# Seconds for which a node is left out after its first fault, and at most. The time doubles with each further one.
_FIRST_SECONDS, _LONGEST_SECONDS = 2.0, 60.0


class NodeFault(Plain):
    """The reason why a node is left out `until` a time. `lacks_files`: see `CopyEnded`."""

    name: str
    reason: str
    lacks_files: bool
    until: float
    seconds: float


class LeftOut:
    """The faults by node id. `for_ever`: the job does not wait, so no node gets a second try."""

    def __init__(self, *, for_ever: bool = False) -> None:
        self._faults: dict[str, NodeFault] = {}
        self._for_ever = for_ever

    def add(self, node_id: str, name: str, reason: str, now: float, *, lacks_files: bool = False) -> bool:
        """Leaves a node out. Returns True if the reason is news."""
        last = self._faults.get(node_id)
        seconds = (
            _LONGEST_SECONDS if lacks_files else min(2 * last.seconds, _LONGEST_SECONDS) if last else _FIRST_SECONDS
        )
        until = math.inf if self._for_ever else now + seconds
        self._faults[node_id] = NodeFault(
            name=name, reason=reason, lacks_files=lacks_files, until=until, seconds=seconds
        )
        if lacks_files:
            # All of them are out at the same time then, so the next request shows whether any other node fits.
            self._faults |= {each: fault.but(until=until) for each, fault in self._faults.items() if fault.lacks_files}
        return last is None or last.reason != reason

    def forget(self, node_id: str) -> None:
        self._faults.pop(node_id, None)

    def at(self, now: float) -> dict[str, NodeFault]:
        return {node_id: fault for node_id, fault in self._faults.items() if fault.until > now}

    def next_return(self, now: float) -> float:
        return min((fault.until for fault in self.at(now).values()), default=math.inf)
