"""Works out what a demand for whole cores or for a whole node takes on one particular node."""

from __future__ import annotations

import math

import attrs

from .binding import Binding
from .demand import GPUS, MILLI_PER_UNIT, Demand
from .stock import Allocation, Stock


def demand_in_threads(stock: Stock, demand: Demand) -> Demand:
    """Converts a demand for whole cores to one for all hardware threads of those cores."""
    # Round first, or 24 threads on 14 cores could come out as a little more than 24.
    cpus = math.ceil(round(demand.cpus_milli * stock.threads_per_core / MILLI_PER_UNIT, 6))
    return attrs.evolve(demand, cpus_milli=cpus * MILLI_PER_UNIT, whole_cores=False)


def claimed_pools(stock: Stock) -> tuple[str, ...]:
    """Returns the resources of which any part is claimed, also at another agent of the machine."""
    beside = dict(stock.beside)
    names = tuple(name for name, pool in stock.pools.items() if pool.claimed or beside.get(name))
    return (*names, GPUS) if any(gpu.claimed_milli for gpu in stock.gpus) else names


def whole_node_allocation(stock: Stock, asked: Allocation, binding: Binding | None) -> Allocation:
    """Widens an allocation on a node without claims to everything that the node can grant.

    It includes the memory and the GPUs that programs without a claim use now, or others would get them later.
    """
    sums = dict(asked.sums) | {name: pool.total - pool.reserved for name, pool in stock.pools.items()}
    excluded = () if binding is None else binding.without
    gpus = [gpu for gpu in stock.gpus if not gpu.is_reserved and gpu.number not in excluded]
    return Allocation(
        sums=tuple((name, amount) for name, amount in sums.items() if amount > 0),
        gpus=asked.gpus,
        gpu_milli=MILLI_PER_UNIT if gpus else 0,
        gpu_memory_mb=max((gpu.memory_mb for gpu in gpus if not asked.gpus or gpu.number in asked.gpus), default=0),
        spare_gpus=tuple(gpu.number for gpu in gpus if gpu.number not in asked.gpus),
    )


def with_spare_gpus_in_use(stock: Stock, allocation: Allocation) -> Allocation:
    """Lets work that has a whole node, and has asked for no GPU, use the best of its spare GPUs.

    These are the free GPUs of one vendor, without MIG slices, integrated graphics, and GPUs far smaller than the best.
    """
    if allocation.gpus:
        return allocation
    spare = [gpu for gpu in stock.gpus if gpu.number in allocation.spare_gpus]
    usable = [gpu for gpu in spare if gpu.is_free and not (gpu.group.mig or gpu.is_graphics or gpu.is_minor)]
    if not usable:
        return allocation
    vendor = max(usable, key=lambda gpu: (not gpu.group.unified, gpu.memory_mb)).group.vendor
    chosen = tuple(gpu.number for gpu in usable if gpu.group.vendor == vendor)
    return allocation._replace(gpus=chosen, spare_gpus=tuple(gpu.number for gpu in spare if gpu.number not in chosen))
