"""Criteria for ranking nodes by their free resources: packing work tightly, spreading it, and avoiding busy GPUs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

from ..nodes.cpu_load import idle_cpu_fraction
from ..nodes.facts import NodeFacts
from ..nodes.node_record import DEFAULT_WEIGHT, NodeRecord
from ..nodes.node_stock import (
    free_capacity_of,
    has_matching_gpus_free,
    resource_stock_of,
    try_allocate_on_node,
    would_get_minor_gpu,
)
from ..request.options import Pick
from ..resources.binding import implied_gpu_count
from ..resources.demand import CPUS, GPUS, MILLI_PER_UNIT, Demand
from ..resources.packing import PackingScorer
from ..resources.stock import Allocation, GpuPool, Stock
from ..situation import Situation

_Key = tuple[float, ...]
_WORST: _Key = (float("inf"),)


def is_placed_by_sampling_nodes(situation: Situation) -> bool:
    """Returns True if the task is placed by comparing only a sample of the nodes.

    That applies to a task that requests resources, runs no model, and is to be packed or spread over the nodes.
    """
    is_plain = bool(situation.task.demand) and situation.task.model is None
    return is_plain and situation.options.pick in (Pick.PACK, Pick.SPREAD)


def prefers_free_gpus(situation: Situation) -> bool:
    """Returns True if nodes with free GPUs should rank first for a task that needs GPUs but does not reserve any."""
    task = situation.task
    speaks_of_gpus = task.requirement is not None and implied_gpu_count(task.requirement) > 0
    return speaks_of_gpus and not task.demand and situation.sized_load is None and situation.policy.rank.by_score


def lacks_free_matching_gpus(situation: Situation, node: NodeFacts) -> bool:
    requirement = situation.task.requirement
    return node.record is not None and requirement is not None and not has_matching_gpus_free(node.record, requirement)


def gets_minor_gpu(situation: Situation, node: NodeFacts) -> bool:
    """Returns True if the task would get a minor GPU on this node: one that is far smaller than the node's best."""
    demand, record = situation.task.demand, node.record
    if not demand or record is None or situation.sized_load is not None:
        return False
    return would_get_minor_gpu(record, demand, situation.task.requirement)


def gets_busy_gpu(situation: Situation, node: NodeFacts) -> bool:
    """Returns True if the task's demand would get a GPU that a process without a claim is using."""
    demand, record = situation.task.demand, node.record
    if not demand or record is None:
        return False
    taken = try_allocate_on_node(record, demand, situation.task.requirement)
    return isinstance(taken, Allocation) and bool(taken.gpus) and _first_allocated_gpu(record, taken).is_busy


def _first_allocated_gpu(record: NodeRecord, allocation: Allocation) -> GpuPool:
    return resource_stock_of(record).gpus[free_capacity_of(record).gpus[allocation.gpus[0]][0]]


def pack_or_spread_key(situation: Situation) -> tuple[str, Callable[[NodeFacts], _Key]]:
    """Returns a sorting criterion that packs tasks onto few nodes, or spreads them evenly, as the request asks.

    The result is the criterion's name and a function from a node to its sort key. Smaller keys are better.
    """
    is_packed = situation.options.pick is Pick.PACK
    packer: PackingScorer | None = None  # built at first use, because a single candidate is never compared

    def key(node: NodeFacts) -> _Key:
        """Tries the task's allocation on the node, and returns a sort key that rates the outcome. Smaller is better."""
        nonlocal packer
        record, demand = node.record, situation.demand_on(node)
        if record is None or demand is None:
            return _WORST
        stock, allocation = resource_stock_of(record), try_allocate_on_node(record, demand, situation.task.requirement)
        if not isinstance(allocation, Allocation):  # the task does not fit
            return _WORST
        # The first two criteria are the same for packing and spreading. Prefer the best kind of GPU, or a node without
        # GPUs if the task needs none. Then prefer a node whose CPUs are not overloaded.
        gpu_penalty = (
            _gpu_preference_rank(_first_allocated_gpu(record, allocation)) if allocation.gpus else record.has_gpus
        )
        lacks_cpus = _lacks_idle_cpus(node, stock, demand.cpus_milli)
        if not is_packed:
            # To spread, prefer the node that would be least full with the task, relative to the node's weight.
            claimed_fraction = _claimed_fraction_with_pending(
                stock.with_allocation(allocation), situation.in_flight.get(node.node_id, {})
            )
            # Work that claims neither CPUs nor GPUs still uses CPUs, so count a node with busy CPUs as fuller.
            if not (demand.cpus_milli or allocation.gpus):
                claimed_fraction /= idle_cpu_fraction(record)
            return gpu_penalty, lacks_cpus, claimed_fraction * DEFAULT_WEIGHT / max(1, node.weight)
        # To pack, first avoid nodes whose weight an operator has lowered. Then prefer the node whose free resources the
        # task would fragment least. For work without GPUs, the fullest node wins a tie.
        capped_weight = min(node.weight, DEFAULT_WEIGHT)
        if packer is None:
            packer = situation.packer()
        fullness = 0.0 if allocation.gpus else stock.claimed_fraction
        return gpu_penalty, lacks_cpus, -capped_weight, _fragmentation_loss(packer, record, allocation), -fullness

    return "packing" if is_packed else "spreading", key


def _fragmentation_loss(packer: PackingScorer, record: NodeRecord, allocation: Allocation) -> float:
    """Returns how much the allocation would fragment the node's free resources, rounded to one decimal.

    The result is cached in the node's record, because most nodes do not change between two placements.
    """
    free_capacity = free_capacity_of(record)
    inputs = allocation, packer.loss_cache_key(free_capacity)
    last: tuple[object, float] | None = record.derived.get(PackingScorer)
    if last is None or last[0] != inputs:
        last = record.derived[PackingScorer] = inputs, round(packer.fragmentation_loss(free_capacity, allocation), 1)
    return last[1]


def amounts_by_pool(demand: Demand, copies: int) -> Counter[str]:
    """Returns the total amount of each resource that `copies` claims for `demand` take. All GPUs are added up."""
    return Counter({pool: copies * amount for pool, amount in (*demand.sums, (GPUS, demand.gpu_milli))})


def _claimed_fraction_with_pending(stock: Stock, in_flight: Mapping[str, int]) -> float:
    """Returns the fraction of the node's resources that would be claimed once its pending claims are granted.

    `in_flight` holds the pending amounts by resource name.
    """
    # Charge all pending GPU amounts to the first GPU. Which GPU does not matter, because the result sums over them.
    first_gpu = tuple(gpu.number for gpu in stock.gpus[:1])
    if in_flight:
        stock = stock.with_allocation(Allocation(tuple(in_flight.items()), first_gpu, in_flight.get(GPUS, 0)))
    return stock.claimed_fraction


def _gpu_preference_rank(gpu: GpuPool) -> int:
    """Ranks a GPU from 0 (best) to 4: idle discrete, busy discrete, unified memory, small APU, integrated graphics."""
    if gpu.is_graphics:
        return 4
    if gpu.is_small_apu:
        return 3
    return 2 if gpu.group.unified else gpu.is_busy


def is_overloaded(situation: Situation, node: NodeFacts) -> bool:
    """Returns True if the node's load average plus the task's CPUs would exceed the node's CPUs by over half a CPU.

    A task that requests no CPUs is treated as requesting a thousandth of a CPU.
    """
    demand = situation.demand_on(node)
    cpus_milli = max(1, demand.cpus_milli if demand else 0)
    return node.record is not None and _lacks_idle_cpus(node, resource_stock_of(node.record), cpus_milli)


def _lacks_idle_cpus(node: NodeFacts, stock: Stock, cpus_milli: int) -> bool:
    """Returns True if the node is too busy for work that needs `cpus_milli` thousandths of a CPU (False for 0)."""
    pool = stock.pools.get(CPUS)
    if pool is None or node.resources is None or not cpus_milli:
        return False
    # Tolerate an excess of half a CPU, because even an idle machine has a load average above 0.
    return node.resources.load_1m * MILLI_PER_UNIT + cpus_milli > pool.total + MILLI_PER_UNIT // 2
