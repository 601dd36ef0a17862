"""The demands with which a model could run on a node's GPUs, best first. `ways` tries them."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Iterator, Sequence

import attrs

from ..resources.demand import MILLI_PER_UNIT, Demand
from ..resources.stock import GpuPool, Stock
from .engine_defaults import VLLM_WHOLE_GPU_FRACTION
from .gpu_state import round_down_to_step
from .load import Load
from .need import Need

# Offload needs at least this part of the weights on the GPUs. Less is not worth taking a GPU for.
_LEAST_OFFLOAD = 1 / 32
_CACHED = 4096


def candidate_gpu_demands(
    load: Load, stock: Stock, gpus: Sequence[GpuPool], *, whole: bool
) -> Iterator[tuple[Demand, bool]]:
    """Yields the demands that are worth trying, each with True if it leaves a part of the model in main memory."""
    demands = _demands_by_gpu_fraction if load.gpu_part and not load.own.gpu_memory_mb else _demands_by_model_size
    return demands(load, stock, gpus, whole=whole)


def _demands_by_model_size(
    load: Load, stock: Stock, gpus: Sequence[GpuPool], *, whole: bool
) -> Iterator[tuple[Demand, bool]]:
    need, own = load.need, load.own
    if need is None or own.gpu_memory_mb:
        yield (own if own.gpu_count else attrs.evolve(own, gpu_milli=MILLI_PER_UNIT)), False
        return
    if own.gpu_count:
        yield (
            demand_with_gpus(own, own.gpu_milli, _need_per_gpu_mb(need, max(1, own.gpu_count // load.replicas))),
            False,
        )
    elif any(stock.gpu_free_mb(gpu) >= need.total_mb for gpu in gpus):
        yield demand_with_gpus(own, MILLI_PER_UNIT * whole, need.total_mb), False
    discrete = [gpu for gpu in gpus if not gpu.group.unified]
    for vendor in dict.fromkeys(gpu.group.vendor for gpu in discrete):
        alike = [gpu for gpu in discrete if gpu.group.vendor == vendor]
        free = sorted((stock.gpu_free_mb(gpu) for gpu in alike if gpu.is_free and not gpu.group.mig), reverse=True)
        counts = (count for count in range(2, len(free) + 1) if own.gpu_count in (0, count))
        if several := _multi_gpu_split(need, free, counts):
            yield demand_with_gpus(own, MILLI_PER_UNIT * several[0], several[1]), False
        elif load.may_use_cpu:
            most = 0 if whole else max(map(stock.gpu_free_mb, alike))
            yield from ((demand, True) for demand in _offload_demands(need, own, free, most))


def _demands_by_gpu_fraction(
    load: Load, stock: Stock, gpus: Sequence[GpuPool], *, whole: bool
) -> Iterator[tuple[Demand, bool]]:
    """For an engine that takes a fixed part of each GPU. The model must fit into that part."""
    part, own = load.gpu_part, load.own
    need = Need(*(math.ceil(mb / part) for mb in load.need or (0,)))
    if own.gpu_count > 1:
        yield (
            demand_with_gpus(own, own.gpu_milli, _need_per_gpu_mb(need, max(1, own.gpu_count // load.replicas))),
            False,
        )
        return
    is_share = not (whole or own.gpu_milli) and part < VLLM_WHOLE_GPU_FRACTION
    for size, unified in sorted(
        {(gpu.memory_mb, bool(gpu.group.unified)) for gpu in gpus}, key=lambda pair: pair[::-1]
    ):
        if size >= need.total_mb and is_share:
            yield demand_with_gpus(own, math.ceil(round(part * MILLI_PER_UNIT, 3)), int(part * size)), False
        elif size >= need.total_mb:
            unified_mb = max(load.total_mb, unified_memory_taken_mb(part, size))
            each_mb = unified_mb if unified else load.total_mb if own.is_share else need.total_mb
            yield demand_with_gpus(own, own.gpu_milli or MILLI_PER_UNIT, each_mb), False
    if own.gpu_count:
        return
    # For a node on which a share would be of the wrong card. In unified memory, this would claim less than vLLM takes.
    if is_share and not any(gpu.group.unified for gpu in gpus):
        yield demand_with_gpus(own, MILLI_PER_UNIT, need.total_mb), False
    if not load.may_split:
        return
    # It divides the model evenly.
    free = sorted((stock.gpu_free_mb(gpu) for gpu in gpus if gpu.is_free and not gpu.group.unified), reverse=True)
    count = next((count for count in range(2, len(free) + 1) if free[count - 1] >= _need_per_gpu_mb(need, count)), 0)
    if count:
        yield demand_with_gpus(own, MILLI_PER_UNIT * count, _need_per_gpu_mb(need, count)), False


def unified_memory_taken_mb(fraction: float, size_mb: int) -> int:
    """Returns what an engine takes of unified memory. That is never all free, because the system lives in it too."""
    return int((VLLM_WHOLE_GPU_FRACTION if fraction == 1 else fraction) * size_mb)


def _need_per_gpu_mb(need: Need, count: int) -> int:
    return -(-(need.weights_mb + need.cache_mb) // count) + need.scratch_mb


def _multi_gpu_split(need: Need, free: Sequence[int], counts: Iterable[int]) -> tuple[int, int] | None:
    """Returns the first count of GPUs that hold the model, and the MiB that each must have. `free`: largest first."""
    for count in counts:
        each = _need_per_gpu_mb(need, count)
        if free[count - 1] >= each:
            return count, each
        # Engines split unevenly too. But the node may grant any GPUs above the least amount, so the smallest must do.
        least = round_down_to_step(free[count - 1])
        if least > need.scratch_mb and sum([mb for mb in free if mb >= least][-count:]) >= each * count:
            return count, least
    return None


def _offload_demands(need: Need, own: Demand, free: Sequence[int], most_mb: int) -> Iterator[Demand]:
    """Yields the demands that fill GPUs and put the rest into memory: all free GPUs, then what is left of one.

    `most_mb`: the most that a share can get on one GPU.
    """
    least = round_down_to_step(free[-1]) if free else 0
    whole = (MILLI_PER_UNIT * len(free), least, sum(max(0, mb - need.scratch_mb) for mb in free))
    share = (0, round_down_to_step(most_mb), round_down_to_step(most_mb) - need.scratch_mb)
    for milli, each, held in sorted((whole, share), key=lambda option: -option[2]):
        rest = need.weights_mb + need.cache_mb - held
        if held >= need.weights_mb * _LEAST_OFFLOAD and each and rest > 0:
            yield demand_with_gpus(own, milli, each, rest)


@functools.lru_cache(_CACHED)
def demand_with_gpus(base: Demand, gpu_milli: int, gpu_memory_mb: int, memory_mb: int = 0) -> Demand:
    """Returns the demand with these GPUs and at least this memory: the caller's amount includes the model."""
    shown = base.gpu_memory_shown if gpu_memory_mb == base.gpu_memory_mb else ""
    return attrs.evolve(
        base,
        gpu_milli=gpu_milli,
        gpu_memory_mb=gpu_memory_mb,
        gpu_memory_shown=shown,
        memory_mb=max(base.memory_mb, memory_mb),
    )
