"""The machine as this node's claims see it: without the GPUs that another agent owns."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from ....capabilities.record.record import NodeCapabilities
from ..gpus import GpuDevice
from ..record.record_manager import NodeRecordManager


class OfferedMachine:
    """Implements `MeasurementSource`.

    `other_owners`: the node id of the owner of each GPU that is left out, by its identity.
    """

    def __init__(self, record_manager: NodeRecordManager) -> None:
        self._whole = record_manager
        self.other_owners: Mapping[str, str] = {}
        self.shared_with_other_clusters: Callable[[], Sequence[str]] = tuple
        """Returns the identities of the GPUs that an agent outside this cluster has detected too."""

    @property
    def record(self) -> NodeCapabilities:
        return self._whole.record

    @property
    def gpus(self) -> Sequence[GpuDevice]:
        gpus = self._whole.gpus
        return tuple(gpu for gpu in gpus if gpu.identity not in self.other_owners) if self.other_owners else gpus

    def available_memory_mb(self) -> int | None:
        return self._whole.available_memory_mb()

    def gpu_is_gone(self, identity: str) -> bool:
        return self._whole.gpu_is_gone(identity)

    async def measure_gpus(self) -> None:
        await self._whole.measure_gpus()
