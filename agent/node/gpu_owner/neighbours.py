"""The other agents of this cluster on this machine, and what remains of their ownership after their end. Pure."""

from __future__ import annotations

from collections.abc import Container

import attrs

from .election import GpuContender
from .section import GpuOwnershipStatus, OwnershipPayload


@attrs.define
class NeighbourAgent:
    """Another agent on this machine. `is_living` and `is_listed` are gossip's word; `ended_at` is our verdict."""

    node_id: str
    generation: int
    ownership: OwnershipPayload
    is_living: bool = True
    is_listed: bool = True
    ended_at: float | None = None
    vacated: set[str] = attrs.field(factory=set[str])
    """The keys of the GPUs on which its work was over after its end. Later processes on them are not its own."""

    def update_liveness(self, namespace: str, present_node_ids: Container[str], now: float) -> None:
        """Decides if the agent has ended. `present_node_ids`: the nodes that have a beacon in this `namespace`."""
        if not self.ownership.is_embedded:
            runs = self.is_listed  # a service comes back, with its claims
        elif namespace and namespace == self.ownership.namespace:
            runs = self.node_id in present_node_ids
        else:
            runs = self.is_living
        if runs:
            self.ended_at, self.vacated = None, set()
        elif self.ended_at is None:
            self.ended_at = now

    def gpu_status(self, key: str) -> GpuOwnershipStatus | None:
        return next((gpu for gpu in self.ownership.gpus if gpu.key == key and key not in self.vacated), None)

    def has_claims(self, gpu: GpuOwnershipStatus, now: float) -> bool:
        """Returns True while somebody may rely on a claim of this GPU. A holder does until its lease ends."""
        return gpu.is_in_use and (self.ended_at is None or now <= self.ended_at + gpu.lease_s)

    def as_contender(self, gpu: GpuOwnershipStatus) -> GpuContender:
        return GpuContender(self.ownership.is_embedded, self.generation, self.node_id, gpu.is_owned, gpu.is_in_use)
