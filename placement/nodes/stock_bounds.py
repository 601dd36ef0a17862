"""Upper and lower bounds on a node's free resources, for records with missing information.

A hand-written record may say `gpu_nvidia` and nothing else, and a client's copy of a node lacks its claims.
`upper_bound_on_free_resources` fills each gap in the node's favour, and `lower_bound_on_free_resources` against the
node.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping

import attrs

from ...capabilities.record.record import NodeCapabilities
from ...capabilities.values.devices import DeviceGroup, model_slug
from ...capabilities.values.values import CapValue
from ..resources.demand import CPUS, MEMORY, MILLI_PER_UNIT
from ..resources.stock import GpuPool, Pool, Stock
from ..resources.usage import MAX_GPUS
from .facts import MAX_HARDWARE_KINDS
from .inventory import inventory_of
from .node_record import NodeRecord
from .node_stock import resource_stock_of

# The memory in MiB that an optimistic estimate assumes for a GPU of unknown size.
_LARGEST_GPU_MB = 1 << 22
# An optimistic estimate assumes at least this many GPUs on a node whose GPU count is unknown.
_OPTIMISTIC_GPU_COUNT = 8

_GPU_COUNT_LABELS = ("gpu_count", "gpu_visible_count", "gpu_physical_count", "gpus")
_GPU_MEMORY_LABELS = ("gpu_vram_max_mb", "gpu_vram_mb", "gpu_memory_mb", "gpu_shared_memory_mb")
# Labels that can describe GPUs that do not work, and so are no evidence of a usable GPU.
_UNUSABLE_GPU_LABELS = frozenset(("gpu_error", "gpu_failed_count", "gpu_missing_count", "gpu_pci_count"))


def upper_bound_on_free_resources(record: NodeRecord, wanted_gpus: int) -> Stock:
    """Returns an upper bound on the node's free resources. A pool of unknown size is left out, and so sets no limit."""
    # If the number of GPUs is unknown, assume enough for the request. If a GPU's size is unknown, assume a huge one.
    unknown_count = max(wanted_gpus, _OPTIMISTIC_GPU_COUNT) + len(record.gpus_taken)
    gpus = (
        gpu if gpu.memory_mb else gpu._replace(group=_with_largest_memory(gpu.group))
        for gpu in _gpu_pools(record, unknown_count)
    )
    return Stock(_cpu_and_memory_pools(record, used_by_claims_mb=record.reserved), tuple(gpus))


def may_have_free_memory(record: NodeRecord, wanted_mb: int) -> bool:
    """Returns True if the node may have `wanted_mb` of main memory free.

    The answer agrees with `upper_bound_on_free_resources`, but is much faster because the GPUs are not read.
    """
    pool = _cpu_and_memory_pools(record, used_by_claims_mb=record.reserved).get(MEMORY)
    return pool is None or pool.available >= wanted_mb


def lower_bound_on_free_resources(record: NodeRecord) -> Stock:
    """Returns a lower bound on the node's free resources. CPUs or memory of unknown size count as zero."""
    pools = {CPUS: Pool(0), MEMORY: Pool(0)} | _cpu_and_memory_pools(record, used_by_claims_mb=0)
    return Stock(pools, _gpu_pools(record, unknown_count=1))


def reported_gpu_groups(capabilities: NodeCapabilities | None) -> tuple[DeviceGroup, ...]:
    """Returns the node's GPU device groups. If it lists none, returns the group that its labels describe, if any."""
    if capabilities is None:
        return ()
    groups: tuple[DeviceGroup, ...] | None = capabilities.derived.get(reported_gpu_groups)
    if groups is None:
        groups = tuple(group for group in capabilities.devices if group.kind == "gpu") or _gpu_groups_from_labels(
            capabilities.labels
        )
        capabilities.derived[reported_gpu_groups] = groups
    return groups


def _cpu_and_memory_pools(record: NodeRecord, used_by_claims_mb: int) -> dict[str, Pool]:
    """Returns the size and use of the node's CPUs and main memory. A resource of unknown size is left out.

    All CPUs count as free, even if claimed.

    Claimed memory that is in use also shows up in the measured use. `used_by_claims_mb` is the assumed size of this
    overlap, so that it is not subtracted twice. It matters only if the node does not report its claims in detail.
    """
    inventory = inventory_of(record.capabilities)
    pools: dict[str, Pool] = {}
    if inventory.usable_milli > 0:
        pools[CPUS] = Pool(inventory.usable_milli)
    free_mb = None if record.vitals is None else record.vitals.ram_available_mb
    if record.usage is not None and MEMORY in resource_stock_of(record).pools:
        pools[MEMORY] = resource_stock_of(record).pools[MEMORY]
    elif inventory.total_mb > 0:
        used_mb = 0 if free_mb is None else inventory.total_mb - free_mb
        pools[MEMORY] = Pool(inventory.total_mb, claimed=record.reserved, foreign=max(0, used_mb - used_by_claims_mb))
    elif free_mb is not None:
        pools[MEMORY] = Pool(free_mb, claimed=record.reserved - used_by_claims_mb)
    return pools


def _gpu_pools(record: NodeRecord, unknown_count: int) -> tuple[GpuPool, ...]:
    """Returns a pool for each GPU of the node.

    If the node describes its GPUs only by labels, and none gives their number, `unknown_count` GPUs are assumed.
    """
    capabilities = record.capabilities
    groups = reported_gpu_groups(capabilities)
    if capabilities is None or not groups:
        return ()
    # If the node lists its GPUs as devices, use those. Otherwise make up equal GPUs from its labels.
    if groups[0] in capabilities.devices:
        return resource_stock_of(record).gpus
    group = groups[0]
    count = min(_first_int_label(capabilities.labels, _GPU_COUNT_LABELS) or unknown_count, MAX_GPUS)
    taken = len(record.gpus_taken)
    return tuple(
        GpuPool(number, group, claimed_milli=MILLI_PER_UNIT if number < taken else 0) for number in range(count)
    )


def _gpu_groups_from_labels(labels: Mapping[str, CapValue]) -> tuple[DeviceGroup, ...]:
    """Returns one device group for the GPUs that the labels describe, or no group if they show no usable GPU."""
    count = _first_int_label(labels, _GPU_COUNT_LABELS)
    gpu_keys = (key for key in labels if key in ("gpu", "gpus", "cuda") or key.startswith("gpu_"))
    if count == 0 or not any(labels[key] for key in gpu_keys if key not in _UNUSABLE_GPU_LABELS):
        return ()

    # Without a label for one GPU's memory, use the main memory if it is unified, or else a share of the total VRAM.
    is_unified = labels.get("gpu_memory_unified") is True
    size_mb = _first_int_label(labels, _GPU_MEMORY_LABELS)
    if not size_mb and is_unified:
        size_mb = _first_int_label(labels, ("ram_mb",))
    elif not size_mb and count:
        size_mb = (_first_int_label(labels, ("gpu_vram_total_mb",)) or 0) // count

    # The label may list several GPU models. `model_slug` keeps the words of all their names, so a request for any of
    # these models matches.
    name = labels.get("gpu_models") or labels.get("gpu_name") or ""
    model = model_slug(str(name)) or None
    return (DeviceGroup(kind="gpu", model=model, memory_mb=size_mb or None, unified=is_unified or None),)


def _first_int_label(labels: Mapping[str, CapValue], keys: tuple[str, ...]) -> int | None:
    return next((value for value in map(labels.get, keys) if type(value) is int and value >= 0), None)


@functools.lru_cache(MAX_HARDWARE_KINDS)
def _with_largest_memory(group: DeviceGroup) -> DeviceGroup:
    return attrs.evolve(group, memory_mb=_LARGEST_GPU_MB)
