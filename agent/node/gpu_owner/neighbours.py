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
    """What this agent knows about another agent on the same machine.

    `is_listed` says that gossip still lists the other agent as a member, and `is_living` that it is alive or suspect.
    `ended_at` is the time at which this agent concluded that the other agent had exited, or None.
    """

    node_id: str
    generation: int
    ownership: OwnershipPayload
    is_living: bool = True
    is_listed: bool = True
    ended_at: float | None = None
    vacated_gpu_keys: set[str] = attrs.field(factory=set[str])
    """The hashed ids of the GPUs on which no work of this exited agent is left.

    Processes that appear on these GPUs later are not attributed to the exited agent.
    """

    def update_liveness(self, namespace: str, present_node_ids: Container[str], now: float) -> None:
        """Decides whether the other agent has exited, and sets or clears `ended_at` accordingly.

        `namespace` is the local agent's network namespace. `present_node_ids` are the nodes that show that they are
        running by keeping an abstract Unix socket bound in that namespace.
        """
        if not self.ownership.is_embedded:
            # Treat a system agent as running until gossip forgets it, because it keeps its claims across a restart.
            is_running = self.is_listed
        elif namespace and namespace == self.ownership.namespace:
            is_running = self.node_id in present_node_ids
        else:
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
        """Returns True if a claim that this agent granted on the GPU may still be in use.

        After the agent has exited, a client may go on using its claim until the lease expires.
        """
        return gpu.is_in_use and (self.ended_at is None or now <= self.ended_at + gpu.lease_s)

    def as_gpu_contender(self, gpu: GpuOwnershipStatus) -> GpuContender:
        return GpuContender(self.ownership.is_embedded, self.generation, self.node_id, gpu.is_owned, gpu.is_in_use)
