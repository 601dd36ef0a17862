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

    Only the owner hands a GPU out, so that two agents do not give it to two jobs. An agent is either a system agent (a
    process of its own), or is embedded in a user's program. Agents sort by priority, so `min` picks the best.
    """
    # Never give up a GPU that this agent is using.
    if me.is_in_use:
        return None
    owners = [other for other in others if other.owns]

    # A system agent waits for an embedded owner to give the GPU up. It ignores other system agents, because an operator
    # who runs several on one machine does so on purpose.
    if not me.is_embedded:
        embedded_owners = [other for other in owners if other.is_embedded]
        return min(embedded_owners, default=None)

    if me.owns:
        # After two clusters merge, the GPU may have a second owner. Yield if that owner uses the GPU or has priority.
        stronger_owners = [other for other in owners if other.is_in_use or other < me]
        if stronger_owners:
            return min(stronger_owners)
        # Hand the idle GPU over to a system agent, if there is one.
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
        # A process may start just before its claim ends, and show up only in the next measurement. So count new
        # processes as the claim's for one more measurement after the claim has ended.
        if is_claimed or self._was_claimed:
            self.pids = computing_pids - self._unrelated_pids
        else:
            self.pids = computing_pids & self.pids
        self._unrelated_pids = computing_pids - self.pids
        self._was_claimed = is_claimed
