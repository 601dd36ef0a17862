"""The ways to run work on a node, best first. Each way is a demand, so that a claim can take the one that was chosen.

A `WayTable` reads only a node's GPUs, so the index asks once for all nodes with equal GPUs. `fit` checks each demand.
Used by `rules/running`.
"""

from __future__ import annotations

import enum
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import attrs

from ..resources.binding import Binding
from ..resources.demand import MEMORY, WHOLE, Demand
from ..resources.fit import Shortage, fit
from ..resources.stock import GpuPool, Stock
from .defaults import VLLM_FRACTION, depends_on_node, fitted_context, ollama_context, shorter_contexts
from .gpu_state import MAX_STATES, GpuState, runs_models, state_of, stepped
from .model import Engine, Model
from .need import USUAL_CONTEXT, Need, need_of, own_context

# Offload needs at least this part of the weights on the GPUs. Less is not worth taking a GPU for.
_LEAST_OFFLOAD = 1 / 32
# Limits of cached demands and loads.
_CACHED = 4096
_CACHED_LOADS = 128


class Speed(enum.IntEnum):
    """The classes of ways; more is faster. It is worth waiting for a faster class, but not within one."""

    CPU = 0
    OFFLOAD = 1
    GPU = 2


class WayKind(enum.StrEnum):
    """The ways to run, best first."""

    ONE_GPU = "one_gpu"
    SEVERAL_GPUS = "several_gpus"
    UNIFIED = "unified_memory"
    OFFLOAD = "offload"
    CPU = "cpu"

    @property
    def speed(self) -> Speed:
        return Speed.CPU if self is WayKind.CPU else Speed.OFFLOAD if self is WayKind.OFFLOAD else Speed.GPU


class Way(NamedTuple):
    """One way to run, with the demand that it claims.

    `host_mb`: the main memory that it takes in all. `free_mb` and `size_mb`: the free and the whole memory of its GPUs.
    `vendor`: that of its GPUs; empty if unknown. `model`: as the engine runs it on this node, if that differs.
    """

    kind: WayKind
    demand: Demand
    host_mb: int = 0
    free_mb: int = 0
    size_mb: int = 0
    vendor: str = ""
    model: Model | None = None


@attrs.frozen(kw_only=True, cache_hash=True)
class Load:
    """The work to find a way for.

    `need`: None for work of unknown size, which takes whole GPUs. `own`: the caller's demand, which every way includes;
    if it has GPUs, they are the only way. `trains`: the work takes its GPUs whole, and cannot run outside them.
    `gpu_part`: the part of each GPU that the engine takes whatever it needs, or 0. Such an engine runs only on GPUs.
    `replicas`: the copies that share the GPUs of `own`. `model`: given if its need differs between nodes.
    """

    need: Need | None
    own: Demand = attrs.field(factory=Demand)
    trains: bool = False
    may_use_gpus: bool = True
    least_speed: Speed = Speed.CPU
    gpu_part: float = 0.0
    replicas: int = 1
    model: Model | None = None

    @property
    def may_use_cpu(self) -> bool:
        """True if a part of the work may run in main memory."""
        if self.least_speed is Speed.GPU:
            return False
        return not self.may_use_gpus or not (self.trains or self.own.gpu_count or self.gpu_part)

    @property
    def open_model(self) -> Model | None:
        """The model, if its engine chooses the context by a node's memory. `need` then is the least."""
        return self.model if self.model is not None and depends_on_node(self.model) else None

    def of(self, model: Model) -> Load:
        return attrs.evolve(self, need=need_of(model), model=model)

    def on(self, state: GpuState) -> Load:
        """Returns the load with the context that ollama takes on a node with these GPUs. Other loads stay."""
        model = self.open_model
        if model is None or model.engine is not Engine.OLLAMA:
            return self
        return _with_context(self, ollama_context(model, state.memory_mb))


@functools.lru_cache(_CACHED)
def _with_context(load: Load, context: int) -> Load:
    return load if load.model is None else load.of(attrs.evolve(load.model, context=context))


@functools.lru_cache(_CACHED)
def _fitted(load: Load, free_mb: int) -> int:
    return 0 if load.model is None else fitted_context(load.model, free_mb)


def best_way(load: Load, stock: Stock, binding: Binding | None, state: GpuState | None = None) -> Way | None:
    """Returns the best way for which the stock has the GPUs and the memory, or None. `state`: that of the stock."""
    state = state or state_of(stock)
    ways = ways_of(load)[state] if binding is None else _ways(load, state, binding)
    memory = stock.pools.get(MEMORY)
    return next((way for way in ways if memory is None or memory.available >= way.host_mb), None)


class WayTable(dict[GpuState, tuple[Way, ...]]):
    """The ways of one load in each state, best first. A node takes the first for which it has the `host_mb`."""

    def __init__(self, load: Load) -> None:
        super().__init__()
        self._load = load
        model = load.open_model
        self._is_by_size = model is not None and model.engine is Engine.OLLAMA
        is_other = load.own.gpu_count or load.trains or load.gpu_part
        self._share_mb = 0 if load.need is None or is_other else load.need.total_mb
        """The MiB of the share that is tried first; 0 if the load asks for GPUs in another way."""

    def __missing__(self, state: GpuState) -> tuple[Way, ...]:
        """Computes the ways. States with the same deciding GPUs get one object, so that the index can merge them."""
        if len(self) >= MAX_STATES:
            self.clear()
        if self._is_by_size:
            ways = ways_of(self._load.on(state))[state]
        else:
            ways = self._of_deciding(state) if self._share_mb and state.is_plain else None
        ways = self[state] = _ways(self._load, state, None) if ways is None else ways
        return ways

    def _of_deciding(self, state: GpuState) -> tuple[Way, ...] | None:
        # llama.cpp gets the first GPU on which it has its longest context.
        fits = self._load.open_model is not None
        most = _fitted(self._load, stepped(state.most_free_mb)) if fits else 0
        share_mb = _total_mb(_with_context(self._load, most)) if fits else self._share_mb
        for free_mb, alone in state.singles:
            if free_mb >= share_mb and (not fits or _fitted(self._load, stepped(free_mb)) == most):
                ways = self[alone]
                return ways if ways and ways[0].kind is WayKind.ONE_GPU else None  # its share may be too small
        return self[state.roomiest] if len(state.roomiest.gpus) < len(state.gpus) else None


ways_of: Callable[[Load], WayTable] = functools.lru_cache(_CACHED_LOADS)(WayTable)


def _total_mb(load: Load) -> int:
    return 0 if load.need is None else load.need.total_mb


def _ways(load: Load, state: GpuState, binding: Binding | None) -> tuple[Way, ...]:
    load = load.on(state)
    model = load.open_model
    return _fixed_ways(load, state, binding) if model is None else _lowering_ways(load, model, state, binding)


def _lowering_ways(load: Load, model: Model, state: GpuState, binding: Binding | None) -> tuple[Way, ...]:
    """Returns the ways of llama.cpp. It lowers its context as far as a way needs, and only then leaves the GPUs."""
    least = _fixed_ways(_with_context(load, min(USUAL_CONTEXT, own_context(model))), state, binding)
    stock = Stock({}, state.usable)
    allowed = (gpu for gpu in stock.gpus if binding is None or binding.allows(gpu))
    most_mb = load.own.gpu_memory_mb or max(map(stock.free_mb, allowed), default=0)
    ways: list[Way] = []
    for way in least:
        if way.kind in (WayKind.ONE_GPU, WayKind.UNIFIED):
            longest = _fitted(load, stepped(most_mb))
        else:
            longest = 0 if way.kind is WayKind.OFFLOAD else own_context(model)
        for context in (longest, *shorter_contexts(longest, 2 * USUAL_CONTEXT)) if longest else ():
            longer = _fixed_ways(_with_context(load, context), state, binding)
            ways += [other for other in longer if other.kind is way.kind]
            if ways and not ways[-1].host_mb:  # every node with these GPUs has room for it
                return tuple(ways)
        ways.append(way)
    return tuple(ways)


def _fixed_ways(load: Load, state: GpuState, binding: Binding | None) -> tuple[Way, ...]:
    ways: list[Way] = []
    for way in _gpu_ways(load, state, binding):
        if way.kind is WayKind.ONE_GPU:  # it takes no more memory than any other way
            return (way,)
        ways.append(way)
    ways.sort(key=lambda way: _ORDER[way.kind])
    if load.need is not None and load.may_use_cpu and load.least_speed is Speed.CPU:
        demand = _demand(load.own, load.own.gpu_milli, load.own.gpu_memory_mb, load.need.total_mb)
        ways.append(Way(WayKind.CPU, demand, demand.memory_mb, model=load.model))
    return tuple(ways)


def _gpu_ways(load: Load, state: GpuState, binding: Binding | None) -> Iterator[Way]:
    stock = Stock({}, state.usable)
    if not stock.gpus or not load.may_use_gpus:
        return
    allowed = [gpu for gpu in stock.gpus if binding is None or binding.allows(gpu)]
    is_whole = load.trains or state.is_basic
    demands = _part_demands if load.gpu_part and not load.own.gpu_memory_mb else _demands
    for demand, is_offload in demands(load, stock, allowed, whole=is_whole):
        way = _way(load, stock, demand, binding, is_offload=is_offload)
        if way is not None and state.is_basic:
            yield way._replace(demand=attrs.evolve(demand, gpu_memory_mb=0, memory_mb=way.host_mb))
        elif way is not None:
            yield way


_ORDER = {kind: place for place, kind in enumerate(WayKind)}


def _demands(load: Load, stock: Stock, gpus: Sequence[GpuPool], *, whole: bool) -> Iterator[tuple[Demand, bool]]:
    """Yields the demands that are worth trying, each with True if it leaves a part of the model in main memory."""
    need, own = load.need, load.own
    if need is None or own.gpu_memory_mb:
        yield (own if own.gpu_count else attrs.evolve(own, gpu_milli=WHOLE)), False
        return
    if own.gpu_count:
        yield _demand(own, own.gpu_milli, _each_mb(need, max(1, own.gpu_count // load.replicas))), False
        return
    if any(stock.free_mb(gpu) >= need.total_mb for gpu in gpus):
        yield _demand(own, WHOLE * whole, need.total_mb), False
    discrete = [gpu for gpu in gpus if not gpu.group.unified]
    for vendor in dict.fromkeys(gpu.group.vendor for gpu in discrete):
        alike = [gpu for gpu in discrete if gpu.group.vendor == vendor]
        free = sorted((stock.free_mb(gpu) for gpu in alike if gpu.is_free and not gpu.group.mig), reverse=True)
        if several := _several(need, free):
            yield _demand(own, WHOLE * several[0], several[1]), False
        elif load.may_use_cpu:
            most = 0 if whole else max(map(stock.free_mb, alike))
            yield from ((demand, True) for demand in _offloads(need, own, free, most))


def _part_demands(load: Load, stock: Stock, gpus: Sequence[GpuPool], *, whole: bool) -> Iterator[tuple[Demand, bool]]:
    """As `_demands`, for an engine that takes a fixed part of each GPU. The model must fit into that part."""
    part, own = load.gpu_part, load.own
    need = Need(*(math.ceil(mb / part) for mb in load.need or (0,)))
    if own.gpu_count > 1:
        yield _demand(own, own.gpu_milli, _each_mb(need, max(1, own.gpu_count // load.replicas))), False
        return
    is_share = not (whole or own.gpu_milli) and part < VLLM_FRACTION
    for size, unified in sorted(
        {(gpu.memory_mb, bool(gpu.group.unified)) for gpu in gpus}, key=lambda pair: pair[::-1]
    ):
        if size >= need.total_mb and is_share:
            yield _demand(own, math.ceil(round(part * WHOLE, 3)), int(part * size)), False
        elif size >= need.total_mb:
            each_mb = int(part * size) if unified else _total_mb(load) if own.is_share else need.total_mb
            yield _demand(own, own.gpu_milli or WHOLE, each_mb), False
    if own.gpu_count:
        return
    if is_share:  # for a node on which a share would be of the wrong GPU
        yield _demand(own, WHOLE, need.total_mb), False
    # It divides the model evenly.
    free = sorted((stock.free_mb(gpu) for gpu in gpus if gpu.is_free and not gpu.group.unified), reverse=True)
    count = next((count for count in range(2, len(free) + 1) if free[count - 1] >= _each_mb(need, count)), 0)
    if count:
        yield _demand(own, WHOLE * count, _each_mb(need, count)), False


def _each_mb(need: Need, count: int) -> int:
    return -(-(need.weights_mb + need.cache_mb) // count) + need.scratch_mb


def _several(need: Need, free: Sequence[int]) -> tuple[int, int] | None:
    """Returns the fewest GPUs that hold the model together, and the MiB that each must have. `free`: largest first."""
    for count in range(2, len(free) + 1):
        each = _each_mb(need, count)
        if free[count - 1] >= each:
            return count, each
        # Engines split unevenly too. But the node may grant any GPUs above the least amount, so the smallest must do.
        least = stepped(free[count - 1])
        if least > need.scratch_mb and sum([mb for mb in free if mb >= least][-count:]) >= each * count:
            return count, least
    return None


def _offloads(need: Need, own: Demand, free: Sequence[int], most_mb: int) -> Iterator[Demand]:
    """Yields the demands that fill GPUs and put the rest into memory: all free GPUs, then what is left of one.

    `most_mb`: the most that a share can get on one GPU.
    """
    least = stepped(free[-1]) if free else 0
    whole = (WHOLE * len(free), least, sum(max(0, mb - need.scratch_mb) for mb in free))
    share = (0, stepped(most_mb), stepped(most_mb) - need.scratch_mb)
    for milli, each, held in sorted((whole, share), key=lambda option: -option[2]):
        rest = need.weights_mb + need.cache_mb - held
        if held >= need.weights_mb * _LEAST_OFFLOAD and each and rest > 0:
            yield _demand(own, milli, each, rest)


@functools.lru_cache(_CACHED)
def _demand(own: Demand, milli: int, each_mb: int, memory_mb: int = 0) -> Demand:
    """Returns the demand with these GPUs and at least this memory: the caller's amount includes the model."""
    return attrs.evolve(own, gpu_milli=milli, gpu_memory_mb=each_mb, memory_mb=max(own.memory_mb, memory_mb))


def _way(load: Load, stock: Stock, demand: Demand, binding: Binding | None, *, is_offload: bool) -> Way | None:
    taken = fit(stock, attrs.evolve(demand, counters=()) if demand.counters else demand, binding)
    if isinstance(taken, Shortage):
        return None
    gpus = [gpu for gpu in stock.gpus if gpu.number in taken.gpus]
    if demand.is_share and not load.own.gpu_count and 0 < load.gpu_part * gpus[0].memory_mb < _total_mb(load):
        return None  # the share would be of a smaller GPU than was meant
    if is_offload:
        kind = WayKind.OFFLOAD
    elif gpus[0].group.unified:
        kind = WayKind.UNIFIED
    else:
        kind = WayKind.ONE_GPU if len(gpus) == 1 else WayKind.SEVERAL_GPUS
    free, size = sum(map(stock.free_mb, gpus)), sum(gpu.memory_mb for gpu in gpus)
    return Way(kind, demand, dict(taken.sums).get(MEMORY, 0), free, size, gpus[0].group.vendor or "", load.model)


def without_loaded(stock: Stock, need: Need, vram_mb: int | None) -> Stock:
    """Returns the stock as it would be without a model that an engine has loaded, which counts as foreign use.

    `vram_mb`: the part of it on GPUs; None if unknown.
    """
    left, gpus = need.total_mb if vram_mb is None else vram_mb, {gpu.number: gpu for gpu in stock.gpus}
    for gpu in sorted(stock.gpus, key=lambda gpu: -gpu.foreign_mb):
        freed = min(left, gpu.foreign_mb)
        gpus[gpu.number], left = gpu._replace(foreign_mb=gpu.foreign_mb - freed), left - freed
    pools = dict(stock.pools)
    if (memory := pools.get(MEMORY)) is not None:
        pools[MEMORY] = memory._replace(foreign=max(0, memory.foreign - need.total_mb))
    return stock._replace(pools=pools, gpus=tuple(gpus.values()))


def room_mb(load: Load, stock: Stock, binding: Binding | None) -> tuple[int, int]:
    """Returns the MiB on GPUs and in main memory that the work could use together, to say how much is missing."""
    gpus = [gpu for gpu in stock.gpus if runs_models(gpu.group) and (binding is None or binding.allows(gpu))]
    usable = [
        gpu
        for gpu in gpus
        if load.may_use_gpus and (gpu.is_free or not (load.trains or load.gpu_part >= VLLM_FRACTION))
    ]
    together: dict[str | None, list[int]] = {}
    for gpu in usable:
        if gpu.is_free and not gpu.group.mig and not gpu.group.unified:
            together.setdefault(gpu.group.vendor, []).append(stock.free_mb(gpu))
    sums = (sum(sorted(free, reverse=True)[: load.own.gpu_count or None]) for free in together.values())
    # Unified memory is a part of the main memory, so it counts only for work that cannot use the rest.
    singles = (stock.free_mb(gpu) for gpu in usable if not (gpu.group.unified and load.may_use_cpu))
    memory = stock.pools.get(MEMORY)
    gpus_mb = int(max((0, *sums, *singles)) * (load.gpu_part or 1)) // load.replicas
    return gpus_mb, memory.available if memory is not None and load.may_use_cpu else 0
