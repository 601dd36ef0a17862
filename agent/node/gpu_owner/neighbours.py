"""Tracks another agent of this cluster on this machine: whether it still runs, and which GPUs it may still be using.

An agent that has exited can keep a GPU blocked, because its claims may outlive it. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Container

import attrs

from .election import GpuContender
from .section import GpuOwnershipStatus, OwnershipPayload


@attrs.define
class NeighbourAgent:
    """What the local agent knows about another agent on the same machine."""

    node_id: str
    generation: int
    ownership: OwnershipPayload
    is_living: bool = True
    """True if the other agent's SWIM state is alive or suspect."""
    is_listed: bool = True
    """True if the other agent is still in the gossip membership table, in any state."""
    ended_at: float | None = None
    """The time at which the local agent concluded that the other agent had exited, or None."""
    vacated_gpu_keys: set[str] = attrs.field(factory=set[str])
    """The hashed ids of the GPUs on which the other agent, now exited, has no jobs left.

    An agent's jobs can outlive it and keep a GPU busy. Once a GPU is in this set, a new process on it is not mistaken
    for one of those jobs.
    """

    def update_liveness(self, namespace: str, present_node_ids: Container[str], now: float) -> None:
        """Decides whether another agent on this machine has exited, and sets or clears `ended_at` accordingly.

        Each running agent keeps an abstract Unix socket bound, which is visible only in its own network namespace.
        `present_node_ids` are the agents whose sockets are visible in `namespace`, the local agent's namespace.
        """
        if not self.ownership.is_embedded:
            # The other agent is a standalone daemon, whose claims survive its restart. So even if it is down, treat it
            # as running until it is removed from the gossip member list.
            is_running = self.is_listed
        elif namespace and namespace == self.ownership.namespace:
            # The other agent is embedded in a program, and its socket disappears as soon as that program exits.
            is_running = self.node_id in present_node_ids
        else:
            # Fall back to gossip's failure detector, because the other agent's Unix socket is not visible from here.
            is_running = self.is_living
        if is_running:
            self.ended_at, self.vacated_gpu_keys = None, set()
        elif self.ended_at is None:
            self.ended_at = now

    def gpu_status(self, gpu_key: str) -> GpuOwnershipStatus | None:
        return next(
            (gpu for gpu in self.ownership.gpus if gpu.key == gpu_key and gpu_key not in self.vacated_gpu_keys), None
        )

    def may_have_claims_on_gpu(self, gpu: GpuOwnershipStatus, now: float) -> bool:
        """Returns True if a client of this neighbouring agent may still be using a claim on the GPU.

        After the agent has exited, a client may go on using its claim until the lease expires.
        """
        return gpu.is_in_use and (self.ended_at is None or now <= self.ended_at + gpu.lease_s)

    def as_gpu_contender(self, gpu: GpuOwnershipStatus) -> GpuContender:
        return GpuContender(self.ownership.is_embedded, self.generation, self.node_id, gpu.is_owned, gpu.is_in_use)
