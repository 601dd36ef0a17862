"""The hardware on which this node may grant claims: the whole machine, minus the GPUs that another agent owns."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from ....capabilities.record.record import NodeCapabilities
from ..gpus import GpuDevice
from ..record.record_manager import NodeRecordManager


class ClaimableHardware:
    """The hardware that this agent may hand out to claims: the machine, minus the GPUs that other agents own.

    Several agents can run on one machine, and each GPU is handed out by only one of them, its owner. `other_owners`
    maps the id of each GPU that another agent owns to that agent's node id.
    """

    def __init__(self, record_manager: NodeRecordManager) -> None:
        self._record_manager = record_manager
        self.other_owners: Mapping[str, str] = {}
        self.shared_with_other_clusters: Callable[[], Sequence[str]] = tuple
        """A callback that returns the identities of the GPUs that an agent of another cluster has also detected."""

    @property
    def record(self) -> NodeCapabilities:
        return self._record_manager.record

    @property
    def gpus(self) -> Sequence[GpuDevice]:
        gpus = self._record_manager.gpus
        return tuple(gpu for gpu in gpus if gpu.identity not in self.other_owners) if self.other_owners else gpus

    def available_memory_mb(self) -> int | None:
        return self._record_manager.available_memory_mb()

    def gpu_is_gone(self, identity: str) -> bool:
        return self._record_manager.gpu_is_gone(identity)

    async def measure_gpus(self) -> None:
        await self._record_manager.measure_gpus()
