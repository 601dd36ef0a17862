"""`try_allocate`: decides if a demand fits into a node's stock, and chooses its GPUs.

The filter, the explanations and the ledger all use this one function, so they cannot disagree.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from .binding import Binding
from .demand import CPUS, GPUS, MEMORY, MILLI_PER_UNIT, Demand
from .gpu_links import choose_best_gpus
from .stock import Allocation, GpuPool, Stock, busy_threshold_mb

AGENT_TOO_OLD = "version"
"""In place of a pool's name: the node's agent is too old for the demand."""

_GIB = 1024
# A GPU still counts as empty with a tenth of its memory in use; a card with at most this many MiB, as by a desktop.
_EMPTY_PART = 10
_EMPTY_MB = 1024


class Shortage(NamedTuple):
    """The reason why a demand does not fit: the names of the pools that are short. `fit_texts` has the amounts."""

    pools: tuple[str, ...]
    stock: Stock
    demand: Demand
    binding: Binding | None
    has_gpu_owners: bool = False
    """The node leaves GPUs to other agents of its machine, so its stock lacks them."""

    @property
    def is_lasting(self) -> bool:
        """True if one of these pools is short on the idle node too, so that waiting cannot help."""
        idle = try_allocate(self.stock.when_idle(), self.demand, self.binding)
        return isinstance(idle, Shortage) and not set(idle.pools).isdisjoint(self.pools)


def try_allocate(stock: Stock, demand: Demand, binding: Binding | None = None) -> Allocation | Shortage:
    """Returns the amounts and GPUs that the demand gets, or the pools that are short.

    `binding`: the GPUs that the requirement allows. `demand.named_gpus` must be numbers.
    """
    if stock.is_basic and not demand.is_basic:
        return Shortage((AGENT_TOO_OLD,), stock, demand, binding)
    short, taken = _insufficient_pools(stock, demand), _allocate_gpus(stock, demand, binding)
    if taken is None:
        return Shortage((*short, GPUS), stock, demand, binding)
    return Shortage(short, stock, demand, binding) if short else taken


def demand_fits(stock: Stock, demand: Demand, binding: Binding | None) -> bool:
    """Returns True if `try_allocate` would return an allocation. It stops at the first shortage."""
    is_known = not stock.is_basic or demand.is_basic
    return is_known and not _insufficient_pools(stock, demand) and _allocate_gpus(stock, demand, binding) is not None


def _insufficient_pools(stock: Stock, demand: Demand) -> tuple[str, ...]:
    short: tuple[str, ...] = ()
    for name, amount in demand.sums:
        pool = stock.pools.get(name)
        if name not in (CPUS, MEMORY) if pool is None else pool.available < amount:
            short += (name,)
    return short


def allocate_copies(stock: Stock, demand: Demand, binding: Binding | None, max_copies: int) -> tuple[int, Stock]:
    """Returns how many times the demand fits, up to `max_copies`, and the stock that these copies leave."""
    for copies in range(max_copies):
        taken = try_allocate(stock, demand, binding)
        if isinstance(taken, Shortage):
            return copies, stock
        stock = stock.with_allocation(taken)
    return max_copies, stock


def _allocate_gpus(stock: Stock, demand: Demand, binding: Binding | None) -> Allocation | None:
    """Returns the allocation with the best GPUs for the demand; None if there are none. The sums are not checked."""
    count = demand.gpu_count
    if not count:
        return Allocation(demand.sums)
    if demand.gpu_milli < MILLI_PER_UNIT:
        return _allocate_gpu_share(stock, demand, binding)
    usable = [
        gpu
        for gpu in allowed_gpus(stock, demand, binding)
        if not gpu.claimed_milli and can_grant_whole_gpu(stock, demand, gpu)
    ]
    if len(usable) < count:
        return None
    for among in _choices_with_fewest_minor_gpus(usable, count) if demand.is_unsized else (usable,):
        for gpus in _candidate_gpu_sets(among, count):
            if binding is None or binding.accepts_gpu_set(gpus, stock.gpus):
                return _build_allocation(stock, demand, gpus, MILLI_PER_UNIT, gpus[0].memory_mb)
    return None


def _choices_with_fewest_minor_gpus(gpus: Sequence[GpuPool], count: int) -> Sequence[Sequence[GpuPool]]:
    """Returns the GPUs to choose from: as few minor cards as make up the count, and then one more each time."""
    if not (minor := [gpu for gpu in gpus if gpu.is_minor]):
        return (gpus,)
    ordered = [
        *(gpu for gpu in gpus if not gpu.is_minor),
        *sorted(minor, key=lambda gpu: (gpu.unclaimed_use_rank, -gpu.memory_mb)),
    ]
    return [ordered[:size] for size in range(max(count, len(gpus) - len(minor)), len(gpus) + 1)]


def allowed_gpus(stock: Stock, demand: Demand, binding: Binding | None) -> Sequence[GpuPool]:
    """Returns the GPUs that the caller's names and requirement allow, free or not."""
    gpus = [gpu for gpu in stock.gpus if gpu.number in demand.named_gpus] if demand.named_gpus else stock.gpus
    return gpus if binding is None else [gpu for gpu in gpus if binding.allows_gpu(gpu)]


def free_gpu_memory_mb(stock: Stock, demand: Demand, gpu: GpuPool) -> int:
    """Returns the GPU memory that is free for the demand. With unified memory, its main memory is taken off first."""
    free = stock.gpu_free_mb(gpu)
    if gpu.group.unified and MEMORY in stock.pools:
        return min(free, gpu.own_free_mb + max(0, stock.pools[MEMORY].available - demand.memory_mb))
    return free


def fits_by_nominal_size(demand: Demand, gpu: GpuPool, free_mb: int) -> bool:
    """Returns True if the demand names no more than the size of this GPU as it is shown, and the GPU is empty.

    No job gets all of that size: a "24 GB" RTX 3090 has 24126 MiB for jobs, and an "80 GB" H100 has 81080.
    """
    if not demand.gpu_memory_shown or gpu.claimed_milli or gpu.is_busy:
        return False
    size_mb = gpu.group.vram_mb or gpu.memory_mb
    size_mb += -size_mb % _GIB
    tolerated = gpu.memory_mb // _EMPTY_PART
    if not gpu.group.unified:  # there the system itself takes several GiB
        tolerated = min(tolerated, _EMPTY_MB)
    return demand.gpu_memory_mb <= size_mb and free_mb >= gpu.memory_mb - tolerated


def can_grant_whole_gpu(stock: Stock, demand: Demand, gpu: GpuPool) -> bool:
    """Returns True if the GPU can be granted whole. A busy one can if the caller has named it."""
    if gpu.claimed_milli or gpu.is_reserved or (_may_be_busy(gpu) and gpu.is_busy and not demand.named_gpus):
        return False
    if not demand.gpu_memory_mb:
        return True
    free = free_gpu_memory_mb(stock, demand, gpu)
    return free >= demand.gpu_memory_mb or fits_by_nominal_size(demand, gpu, free)


def _may_be_busy(gpu: GpuPool) -> bool:
    """Returns False for a GPU that cannot be busy. Most are so, and this is quicker than `is_busy`."""
    return gpu.foreign_mb > 0 or gpu.is_computing


def _candidate_gpu_sets(gpus: Sequence[GpuPool], count: int) -> Iterator[Sequence[GpuPool]]:
    """Yields sets of `count` GPUs of one vendor: equal devices first, idle before used, and small before large.

    A process can use only one MIG slice, so slices are never combined.
    """
    if len({id(gpu.group) for gpu in gpus}) == 1 and not gpus[0].group.mig:
        is_plain = not gpus[0].links and not any(gpu.foreign_mb for gpu in gpus)
        yield gpus[:count] if is_plain else choose_best_gpus(gpus, count)  # the usual machine, whose GPUs are equal
        return
    ordered = sorted((gpu for gpu in gpus if count == 1 or not gpu.group.mig), key=_smallest_first_key)
    equal = _group_gpus_by(ordered, "vendor", "model", "memory_mb")
    # Links say more than NUMA nodes do.
    near = [] if gpus[0].links else _group_gpus_by(ordered, "vendor", "model", "memory_mb", "numa")
    for kinds in ([*near, *equal], _group_gpus_by(ordered, "vendor")):
        large = [members for members in kinds if len(members) >= count]
        yield from sorted((choose_best_gpus(members, count) for members in large), key=_total_foreign_use)
        for members in large:  # a requirement on the sum of their memory may refuse the best set
            yield from (members[first : first + count] for first in range(len(members) - count + 1))


def _group_gpus_by(gpus: Sequence[GpuPool], *fields: str) -> list[list[GpuPool]]:
    alike: dict[object, list[GpuPool]] = {}
    for gpu in gpus:
        alike.setdefault(tuple(map(gpu.group.facts.get, fields)), []).append(gpu)
    return list(alike.values())


def _total_foreign_use(gpus: Sequence[GpuPool]) -> int:
    return sum(gpu.unclaimed_use_rank[0] for gpu in gpus)


def _smallest_first_key(gpu: GpuPool) -> tuple[bool, int, int]:
    """Orders GPUs so that large ones stay free for work that needs them. Unified memory is the last choice."""
    return gpu.group.unified is True, gpu.memory_mb, gpu.number


def _allocate_gpu_share(stock: Stock, demand: Demand, binding: Binding | None) -> Allocation | None:
    """Returns a share of the fullest GPU that has room for it, or all of an exclusive GPU. Busy ones come last.

    Taking the fullest keeps empty GPUs free for claims that need them whole.
    """
    fullest = MILLI_PER_UNIT - (demand.gpu_milli or 1)
    roomy = [
        gpu for gpu in allowed_gpus(stock, demand, binding) if gpu.claimed_milli <= fullest and not gpu.is_reserved
    ]
    if len(roomy) > 1:
        if roomy[0].links and (whole := [gpu for gpu in roomy if not gpu.claimed_milli]):
            roomy.insert(0, roomy.pop(roomy.index(choose_best_gpus(whole, 1)[0])))
        roomy.sort(key=gpu_share_sort_key)
        if demand.is_unsized:
            roomy.sort(key=lambda gpu: gpu.is_minor)
    for gpu in roomy:
        milli, memory_mb = gpu_share_amounts(demand, gpu)
        free = free_gpu_memory_mb(stock, demand, gpu)
        # Two halves must fit although a desktop uses some memory. So it is taken from the last share.
        tolerated = 0 if demand.gpu_memory_mb or gpu.is_busy else min(gpu.foreign_mb, busy_threshold_mb(gpu.memory_mb))
        has_room = milli <= gpu.free_milli and (
            memory_mb <= free + tolerated or fits_by_nominal_size(demand, gpu, free)
        )
        if gpu.is_exclusive:
            has_room, milli = has_room and gpu.is_free, MILLI_PER_UNIT
            memory_mb = free = gpu.memory_mb
        if has_room and (binding is None or binding.accepts_gpu_set((gpu,), stock.gpus)):
            return _build_allocation(stock, demand, (gpu,), milli, min(memory_mb, free))
    return None


def gpu_share_sort_key(gpu: GpuPool) -> tuple[int, ...]:
    group = gpu.group
    is_busy, (used, touched) = (gpu.is_busy, gpu.unclaimed_use_rank) if _may_be_busy(gpu) else (False, (0, 0))
    return is_busy, used, -gpu.claimed_milli, group.unified is True, gpu.is_exclusive, group.memory_mb or 0, touched


def gpu_share_amounts(demand: Demand, gpu: GpuPool) -> tuple[int, int]:
    """Returns the thousandths and the MiB of this GPU that a share takes. What is not given is in proportion."""
    if not demand.gpu_milli:
        milli = MILLI_PER_UNIT * demand.gpu_memory_mb // (gpu.memory_mb or 1)
        return min(max(1, milli), MILLI_PER_UNIT), demand.gpu_memory_mb
    implied = 0 if gpu.group.unified else gpu.memory_mb * demand.gpu_milli // MILLI_PER_UNIT
    return demand.gpu_milli, demand.gpu_memory_mb or implied


def _build_allocation(stock: Stock, demand: Demand, gpus: Sequence[GpuPool], milli: int, memory_mb: int) -> Allocation:
    sums = demand.sums
    if demand.gpu_memory_mb and gpus[0].group.unified:
        taken = ((min(demand.gpu_memory_mb, free_gpu_memory_mb(stock, demand, gpu)), gpu.own_free_mb) for gpu in gpus)
        if borrowed_mb := sum(max(0, all_mb - own_mb) for all_mb, own_mb in taken):
            sums = tuple({**dict(sums), MEMORY: demand.memory_mb + borrowed_mb}.items())
    return Allocation(sums, tuple(sorted([gpu.number for gpu in gpus])), milli, memory_mb)
