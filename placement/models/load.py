"""`Load`: the work for which `ways` finds a way on each node."""

from __future__ import annotations

import enum
import functools

import attrs

from ...capabilities.values.devices import can_run_models
from ..resources.demand import Demand
from ..resources.stock import GpuPool
from .engine_defaults import context_depends_on_memory, ollama_default_context
from .gpu_state import GpuState
from .model import Engine, Model
from .need import Need, estimate_model_memory

_CACHED = 4096


class Speed(enum.IntEnum):
    """The classes of ways; more is faster. It is worth waiting for a faster class, but not within one."""

    CPU = 0
    OFFLOAD = 1
    GPU = 2


@attrs.frozen(kw_only=True, cache_hash=True)
class Load:
    """The work to find a way for.

    `need`: None for work of unknown size, which takes whole GPUs. `own`: the caller's demand, which every way includes;
    if it has GPUs, they are the only way. `trains`: the work takes its GPUs whole, and cannot run outside them.
    `gpu_part`: the part of each GPU that the engine takes whatever it needs, or 0. Such an engine runs only on GPUs.
    `replicas`: the copies that share the GPUs of `own`. `may_split`: False if such an engine uses only one GPU.
    `model`: given if its need differs between nodes. `avoids_graphics`: see `Task`.
    """

    need: Need | None
    own: Demand = attrs.field(factory=Demand)
    trains: bool = False
    may_use_gpus: bool = True
    least_speed: Speed = Speed.CPU
    gpu_part: float = 0.0
    replicas: int = 1
    may_split: bool = True
    model: Model | None = None
    avoids_graphics: bool = False

    def can_use_gpu(self, gpu: GpuPool) -> bool:
        return can_run_models(gpu.group) and not (self.avoids_graphics and gpu.is_graphics)

    @property
    def total_mb(self) -> int:
        return 0 if self.need is None else self.need.total_mb

    @property
    def may_use_cpu(self) -> bool:
        """True if a part of the work may run in main memory."""
        if self.least_speed is Speed.GPU:
            return False
        return not self.may_use_gpus or not (self.trains or self.own.gpu_count or self.gpu_part)

    @property
    def model_with_adaptive_context(self) -> Model | None:
        """The model, if its engine chooses the context by a node's memory. `need` then is the least."""
        return self.model if self.model is not None and context_depends_on_memory(self.model) else None

    def with_model(self, model: Model) -> Load:
        return attrs.evolve(self, need=estimate_model_memory(model), model=model)

    def with_ollama_context(self, state: GpuState) -> Load:
        """Returns the load with the context that ollama takes on a node with these GPUs. Other loads stay."""
        model = self.model_with_adaptive_context
        if model is None or model.engine is not Engine.OLLAMA:
            return self
        return with_context_length(self, ollama_default_context(model, state.memory_mb))


@functools.lru_cache(_CACHED)
def with_context_length(load: Load, context: int) -> Load:
    return load if load.model is None else load.with_model(attrs.evolve(load.model, context=context))
