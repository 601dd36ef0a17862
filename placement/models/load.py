"""`Load`: a workload, such as a model to serve, with its memory needs and the hardware that it may use."""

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

_CACHE_SIZE = 4096


class Speed(enum.IntEnum):
    """How fast a model runs: on CPUs, partly in main memory, or wholly on GPUs. Higher is faster.

    A request may wait for a busy node that offers a higher `Speed`. Smaller gains are not worth waiting for.
    """

    CPU = 0
    OFFLOAD = 1
    GPU = 2


@attrs.frozen(kw_only=True, cache_hash=True)
class Load:
    """A workload that needs a run mode: on one GPU, on several, in unified memory, offloaded, or on CPUs.

    - `need`: the memory estimate. None for work of unknown size, which takes whole GPUs.
    - `own`: the caller's explicit demand, which every run mode includes. If it has GPUs, the work must run on GPUs.
    - `trains`: the work takes whole GPUs, and cannot offload to main memory.
    - `gpu_part`: the fraction of each GPU that the engine takes whatever the model's size, or 0. An engine with a
      fixed fraction runs only on GPUs.
    - `replicas`: the number of copies of the model that divide the GPUs of `own` among them.
    - `may_split`: False if an engine with a fixed fraction uses only one GPU.
    - `model`: set if the memory estimate differs between nodes.
    - `avoids_graphics`: the work does not use integrated graphics (see `Task`).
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
        """The model, if its inference engine picks the context length to suit the node's memory; otherwise None.

        The length is then unknown until a node is chosen, so `need` assumes the shortest one.
        """
        return self.model if self.model is not None and context_depends_on_memory(self.model) else None

    def with_model(self, model: Model) -> Load:
        return attrs.evolve(self, need=estimate_model_memory(model), model=model)

    def with_ollama_context(self, state: GpuState) -> Load:
        """Returns the workload with the context length that ollama would choose on a node with these GPUs.

        The workload is returned unchanged if ollama does not choose its context length.
        """
        model = self.model_with_adaptive_context
        if model is None or model.engine is not Engine.OLLAMA:
            return self
        return with_context_length(self, ollama_default_context(model, state.memory_mb))


@functools.lru_cache(_CACHE_SIZE)
def with_context_length(load: Load, context: int) -> Load:
    return load if load.model is None else load.with_model(attrs.evolve(load.model, context=context))
