"""Decides which of the agents on one machine owns a GPU, and so may grant claims on it. This module does no I/O.

Each agent decides for itself, from what the other agents have gossiped. Ownership moves in two steps: the old owner
gives the GPU up, and the new owner takes the GPU only after hearing of that. So delayed gossip leaves a GPU with no
owner rather than with two.
"""

from __future__ import annotations

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from typing import NamedTuple

import attrs


class GpuContender(NamedTuple):
    """One of the agents on a machine that have detected the same GPU, and that compete to own it.

    Instances sort by priority: system agents come before agents embedded in a program, and within each kind the agent
    that started first comes first.
    """

    is_embedded: bool
    generation: int
    node_id: str
    owns: bool = False
    is_in_use: bool = False


def preferred_other_owner(me: GpuContender, others: Sequence[GpuContender]) -> GpuContender | None:
    """Returns the other agent on this machine that should own the GPU, or None if this agent (`me`) should own it.

    A system agent runs as its own process, and an embedded agent runs inside a user's program. In comparisons between
    agents, the smaller agent has the higher priority.
    """
    # Never give up a GPU that this agent is using.
    if me.is_in_use:
        return None
    owners = [other for other in others if other.owns]

    # A system agent yields only to an embedded agent that owns the GPU. System agents do not yield to each other,
    # because running several on one machine is the operator's choice.
    if not me.is_embedded:
        return min((other for other in owners if other.is_embedded), default=None)

    # An embedded owner yields to a second owner that is using the GPU or has priority, or else to a system agent. A GPU
    # can have two owners after two clusters have merged.
    if me.owns:
        stronger_owners = [other for other in owners if other.is_in_use or other < me]
        return min(stronger_owners or [other for other in others if not other.is_embedded], default=None)

    # Any other embedded agent yields to a current owner, or else to an agent with higher priority.
    return min(owners or [other for other in others if other < me], default=None)


@attrs.define
class ClaimedGpuProcessTracker:
    """Tracks the processes that started on a GPU while the GPU was claimed, and so presumably belong to a claim.

    `pids` has the ids of the tracked processes that are still computing on the GPU.
    """

    pids: AbstractSet[int] = frozenset[int]()
    _unrelated_pids: AbstractSet[int] = frozenset[int]()
    _was_claimed: bool = False

    def update_from_measurement(self, computing_pids: AbstractSet[int], *, is_claimed: bool) -> None:
        """Updates `pids`, given the processes that are now computing on the GPU and whether the GPU is claimed."""
        # A process may start just before its claim ends, and show up only in the next measurement. So count new
        # processes as the claim's for one more measurement after the claim has ended.
        if is_claimed or self._was_claimed:
            self.pids = computing_pids - self._unrelated_pids
        else:
            self.pids = computing_pids & self.pids
        self._unrelated_pids = computing_pids - self.pids
        self._was_claimed = is_claimed
