"""The argument `released` of `explain`, with which a supervisor asks what would fit if one of its workers stopped."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...capabilities.values.amounts import parse_thousandths
from ...capabilities.values.checks import Check, fields, integer, list_of, map_of, text
from ...placement.nodes.node_stock import record_after_release
from ...placement.resources.demand import CPUS, MEMORY, amounts_of
from ...placement.resources.stock import Allocation
from ...placement.resources.usage import MAX_AMOUNT, MAX_GPUS
from .arguments import Argument
from .snapshot import Snapshot

_AMOUNT = integer(0, MAX_AMOUNT)
_UNITS = Check(parse_thousandths, {"type": "number", "minimum": 0})
# Gossip carries no single claims, so the caller passes these fields of the claim, as the call `claims` lists them.
_FIELDS = {
    "node_id": text(),
    "cpus": _UNITS,
    "memory_mb": _AMOUNT,
    "resources": map_of(text(), _AMOUNT, max_items=None),
    "gpus": list_of(_AMOUNT, max_items=MAX_GPUS),
    "gpu_share": _UNITS,
    "gpu_memory_mb": _AMOUNT,
}
RELEASED = Argument("released", fields(_FIELDS, *_FIELDS), default=None)


def snapshot_after_release(snapshot: Snapshot, claim: Mapping[str, Any] | None) -> Snapshot:
    """Returns the cluster as it would be if the claim had ended. `claim` is the checked value of `RELEASED`."""
    if claim is None or (record := snapshot.view.get(claim["node_id"])) is None:
        return snapshot
    sums = amounts_of({**claim["resources"], CPUS: claim["cpus"], MEMORY: claim["memory_mb"]})
    freed = Allocation(sums, tuple(claim["gpus"]), claim["gpu_share"], claim["gpu_memory_mb"])
    return snapshot._replace(view=snapshot.view.replace(record_after_release(record, freed)))
