"""One node in the index: its record, with its sort keys by load and by age."""

from __future__ import annotations

import attrs

from ..nodes import memory_budget as memory
from ..nodes.derive import inventory_of
from ..nodes.node_record import USUAL_WEIGHT, NodeRecord
from .sorted_blocks import SortEntry

# Greater than every known load: a node with unknown load comes last in its tier.
UNKNOWN_LOAD = 1 << 62
_MIB_PER_GIB = 1024


def load_eighths(record: NodeRecord) -> int:
    """Returns the load per usable CPU in eighths, rounded down; `UNKNOWN_LOAD` when unknown.

    A node with half the default weight counts as twice as loaded.
    """
    load = None if record.vitals is None else record.vitals.load1_centi
    milli = inventory_of(record.capabilities).usable_milli
    # 8 x (centi / 100) / (milli / 1000), in whole numbers.
    if load is None or milli <= 0:
        return UNKNOWN_LOAD
    return 80 * load * USUAL_WEIGHT // (milli * max(1, record.weight))


def load_order(record: NodeRecord) -> tuple[int, int, int, str, str]:
    """Returns the sort key within a tier: least loaded, greatest weight, most GiB for new work, name, id."""
    free = None if record.vitals is None else record.vitals.ram_available_mb
    allocatable = memory.allocatable(inventory_of(record.capabilities).total_mb, free or 0, record.reserved)
    return load_eighths(record), -record.weight, -(allocatable // _MIB_PER_GIB), record.name, record.node_id


@attrs.frozen
class IndexedNode:
    """A record in its slot, with its entries in the sorted sequences."""

    record: NodeRecord
    load: SortEntry
    age: SortEntry | None


def indexed(record: NodeRecord, slot: int) -> IndexedNode:
    age = None if record.vitals_at is None else (record.vitals_at, slot)
    return IndexedNode(record, (*load_order(record), slot), age)
