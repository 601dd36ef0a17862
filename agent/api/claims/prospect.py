"""`Prospect`: when a waiter can expect to start, in a number and in a few words. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from ....capabilities.values.phrases import exact_time
from .node_line import NodeLine
from .reservation import Layout


class Prospect(NamedTuple):
    """`ahead`: the requests that come first. `room_in`: the seconds until time limits have made room; else infinity."""

    ahead: int
    room_in: float
    hint: str = ""
    """How it could start sooner."""
    is_swap: bool = False
    """True if it waits only for on-demand workers."""
    eviction: str = ""
    """A node's words on the on-demand workers that it is going to evict, unless other room comes first."""
    behind: str = ""
    """For an on-demand worker, the jobs in its way and their node."""

    @classmethod
    def of(cls, lines: Sequence[NodeLine], layout: Layout, now: float) -> Prospect | None:
        """Returns that of a wait group's oldest waiter. None if the end of claims is not what it waits for."""
        heard = {
            line.node_id: cls(line.standing.ahead, max(0.0, line.latest_start - now))
            for line in lines
            # A node that refuses the room it offers, as with a full disk, promises nothing. Its reason says more.
            if line.standing.starts and not (line.is_old or line.refusals)
        }
        evicting = next((line.standing for line in lines if line.standing.may_evict), None)
        if not (layout and heard):  # a node foresees no end of a worker, even of one that it is going to evict
            return None if evicting is None else cls(evicting.ahead, math.inf, eviction=evicting.reason)
        if sum(layout.values()) > 1:  # its copies need all these nodes
            reserved = [heard[node_id] for node_id in layout if node_id in heard]
            is_known = len(reserved) == len(layout)
            return cls(max(it.ahead for it in reserved), max(it.room_in for it in reserved)) if is_known else None
        if swaps := [line for line in lines if line.standing.is_swap and line.node_id in heard]:
            first = min(swaps, key=lambda line: (line.standing.ahead, line.node_id not in layout)).standing
            return cls(first.ahead, math.inf, is_swap=True, eviction=first.reason if first.may_evict else "")
        # The reservation may rest on a guess about another node. The waiter takes whichever has room first.
        reserved_first = sorted(lines, key=lambda line: line.node_id not in layout)
        jobs = (f"{line.standing.behind} on {line.part.node.name}" for line in reserved_first if line.standing.behind)
        return min(heard.values())._replace(eviction=evicting.reason if evicting else "", behind=next(jobs, ""))

    @property
    def starts_within_s(self) -> float | None:
        """The latest start as the line stands. Behind others there is none: they may have any number of tasks."""
        return None if self.ahead or self.room_in == math.inf else round(self.room_in, 1)

    def __str__(self) -> str:
        return f"{self._start()}; {self.hint}" if self.hint else self._start()

    def _start(self) -> str:
        position = f"{self.ahead} ahead" if self.ahead else "next"
        if self.is_swap:
            return f"{position}; {self.eviction or 'waits for on-demand workers to stop'}"
        if self.room_in == math.inf:
            return f"{position}; {self.eviction or 'the running jobs have no limit'}"
        step = 1 if self.room_in < 60 else 60
        return position if self.ahead else f"next, within {exact_time(step * max(1, math.ceil(self.room_in / step)))}"


def prospect_fields(prospect: Prospect | None) -> dict[str, Any]:
    """Returns the fields of a waiter's row."""
    if prospect is None:
        return {"starts_within_s": None, "prospect": None, "evicts": False}
    fields = {"starts_within_s": prospect.starts_within_s, "prospect": str(prospect), "evicts": prospect.is_swap}
    if prospect.behind:
        fields["behind"] = prospect.behind
    return fields
