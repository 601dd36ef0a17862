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
    """A candidate in the election of a GPU's owner: one of the agents on the machine that have detected the GPU.

    Candidates sort by priority. Standalone agents come before agents that are embedded in a program. Among agents of
    one kind, the agent that started first wins.
    """

    is_embedded: bool
    generation: int
    node_id: str
    owns: bool = False
    is_in_use: bool = False


def preferred_other_owner(me: GpuContender, others: Sequence[GpuContender]) -> GpuContender | None:
    """Elects the owner of a GPU that several agents on one machine have detected. Returns None if `me` wins.

    Only the owner hands the GPU out, so that two agents do not give it to two jobs. An agent is either a system agent
    (a standalone daemon), or is embedded in a user's program. Agents sort by priority, so `min` picks the best.
    """
    # Never give up a GPU that this agent is using.
    if me.is_in_use:
        return None
    owners = [other for other in others if other.owns]

    # This agent is a system agent. If an agent embedded in a program still owns the GPU, wait for it to give the GPU
    # up. Do not compete with other system agents: an operator who runs several on one machine does so on purpose.
    if not me.is_embedded:
        embedded_owners = [other for other in owners if other.is_embedded]
        return min(embedded_owners, default=None)

    if me.owns:
        # This agent owns the GPU, but after two clusters merge, another agent may own it too. Give way to that agent if
        # it is using the GPU or has priority.
        stronger_owners = [other for other in owners if other.is_in_use or other < me]
        if stronger_owners:
            return min(stronger_owners)
        # This agent is embedded in a program and is not using the GPU. Hand it to a standalone agent, if there is one.
        system_agents = [other for other in others if not other.is_embedded]
        return min(system_agents, default=None)

    # This embedded agent does not own the GPU. Leave the GPU to its owner, or else to an agent with higher priority.
    if owners:
        return min(owners)
    return min((other for other in others if other < me), default=None)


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
        # A job may start a GPU process just before its claim ends, and the process shows up only in the next
        # measurement. So attribute new processes to the claim if the GPU is claimed now, or was claimed at the previous
        # measurement.
        if is_claimed or self._was_claimed:
            self.pids = computing_pids - self._unrelated_pids
        else:
            self.pids = computing_pids & self.pids
        self._unrelated_pids = computing_pids - self.pids
        self._was_claimed = is_claimed
