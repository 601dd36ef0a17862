"""Proposes the demands (amounts to claim) with which a model could run on a node's GPUs, best first.

`ways.py` tries to allocate each demand, and turns those that fit into run modes.
"""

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

# Minimum fraction of a model's weights that must fit on the GPUs for offloading. A smaller fraction is not worth
# claiming a GPU.
_MIN_WEIGHTS_FRACTION_ON_GPUS = 1 / 32
_CACHE_SIZE = 4096


def candidate_gpu_demands(
    load: Load, stock: Stock, gpus: Sequence[GpuPool], *, whole: bool
) -> Iterator[tuple[Demand, bool]]:
    """Yields pairs of a demand to try and a flag that is True if the demand offloads layers to main memory.

    `whole`: propose whole GPUs instead of shares of a GPU.
    """
    demands = _demands_by_gpu_fraction if load.gpu_part and not load.own.gpu_memory_mb else _demands_by_model_size
    return demands(load, stock, gpus, whole=whole)


def _demands_by_model_size(
    load: Load, stock: Stock, gpus: Sequence[GpuPool], *, whole: bool
) -> Iterator[tuple[Demand, bool]]:
    """Yields (demand, is_offload) pairs for an engine that takes only as much GPU memory as the model needs."""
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
    """Yields (demand, is_offload) pairs for an engine, such as vLLM, that takes a fixed fraction of each GPU.

    The model must fit into that fraction. These engines never offload.
    """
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
    """Returns the MiB of unified memory that an engine takes when it may fill `fraction` of the GPU.

    A fraction of 1 is reduced, because the operating system always occupies some of the unified memory.
    """
    return int((VLLM_WHOLE_GPU_FRACTION if fraction == 1 else fraction) * size_mb)


def _need_per_gpu_mb(need: Need, count: int) -> int:
    """Returns the MiB that each GPU needs when the model is split evenly across `count` GPUs."""
    return -(-(need.weights_mb + need.cache_mb) // count) + need.scratch_mb


def _multi_gpu_split(need: Need, free: Sequence[int], counts: Iterable[int]) -> tuple[int, int] | None:
    """Returns the first of `counts` for which that many GPUs hold the model, and the MiB to require of each GPU.

    `free` lists the free MiB of each GPU, largest first. Returns None if no count is enough.
    """
    for count in counts:
        per_gpu_mb = _need_per_gpu_mb(need, count)
        if free[count - 1] >= per_gpu_mb:
            return count, per_gpu_mb
        # Engines can also split a model unevenly. The node may grant any GPUs that have the required minimum free, so
        # even the smallest of those GPUs must hold the model together.
        min_mb = round_down_to_step(free[count - 1])
        if min_mb > need.scratch_mb and sum([mb for mb in free if mb >= min_mb][-count:]) >= per_gpu_mb * count:
            return count, min_mb
    return None


def _offload_demands(need: Need, own: Demand, free: Sequence[int], most_mb: int) -> Iterator[Demand]:
    """Yields demands that put as much of the model as possible on GPUs, and the remainder in main memory.

    There are two options: all free GPUs, or a share of one GPU. The option that holds more of the model comes first.
    `free` lists the MiB of each free GPU, largest first. `most_mb` is the largest share that any one GPU can give.
    """
    least = round_down_to_step(free[-1]) if free else 0
    whole = (MILLI_PER_UNIT * len(free), least, sum(max(0, mb - need.scratch_mb) for mb in free))
    share = (0, round_down_to_step(most_mb), round_down_to_step(most_mb) - need.scratch_mb)
    for milli, each, held in sorted((whole, share), key=lambda option: -option[2]):
        rest = need.weights_mb + need.cache_mb - held
        if held >= need.weights_mb * _MIN_WEIGHTS_FRACTION_ON_GPUS and each and rest > 0:
            yield demand_with_gpus(own, milli, each, rest)


@functools.lru_cache(_CACHE_SIZE)
def demand_with_gpus(base: Demand, gpu_milli: int, gpu_memory_mb: int, memory_mb: int = 0) -> Demand:
    """Returns `base` with the given GPU amounts, and with at least `memory_mb` of main memory.

    The two amounts of main memory are not added, because the caller's amount already includes the model.
    """
    shown = base.gpu_memory_shown if gpu_memory_mb == base.gpu_memory_mb else ""
    return attrs.evolve(
        base,
        gpu_milli=gpu_milli,
        gpu_memory_mb=gpu_memory_mb,
        gpu_memory_shown=shown,
        memory_mb=max(base.memory_mb, memory_mb),
    )
