"""Decides which of the agents of one machine owns a GPU. Pure.

Each agent decides for itself, from what the others have published. A handover has two steps: the owner lets go, and the
next one takes the GPU when it has heard of that. So late news leaves a GPU without an owner, and not with two.
"""

from __future__ import annotations

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from typing import NamedTuple

import attrs


class GpuContender(NamedTuple):
    """An agent that has detected the GPU. The smaller one comes first: a service, and then the one that began first."""

    is_embedded: bool
    generation: int
    node_id: str
    owns: bool = False
    is_in_use: bool = False


def preferred_other_owner(me: GpuContender, others: Sequence[GpuContender]) -> GpuContender | None:
    """Returns the agent to which this one leaves the GPU; None if it owns the GPU from now on."""
    if me.is_in_use:
        return None
    owners = [other for other in others if other.owns]
    if not me.is_embedded:  # several services are the operator's choice
        return min((other for other in owners if other.is_embedded), default=None)
    if me.owns:  # two owners meet when their clusters merge
        owners = [other for other in owners if other.is_in_use or other < me]
        return min(owners or [other for other in others if not other.is_embedded], default=None)
    return min(owners or [other for other in others if other < me], default=None)


@attrs.define
class ClaimProcesses:
    """The `pids` that began to compute on one GPU while it was claimed, and that are still there."""

    pids: AbstractSet[int] = frozenset[int]()
    _bystanders: AbstractSet[int] = frozenset[int]()
    _was_claimed: bool = False

    def observe(self, computing: AbstractSet[int], *, is_claimed: bool) -> None:
        # A process may first show in the measurement that follows the end of its claim.
        self.pids = computing - self._bystanders if is_claimed or self._was_claimed else computing & self.pids
        self._bystanders, self._was_claimed = computing - self.pids, is_claimed
