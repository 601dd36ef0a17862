"""Sums up the claims of all nodes for packing, and follows their changes. Only `query_cache` uses it."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from ..nodes.node_record import NodeRecord
from ..nodes.node_stock import free_capacity_of
from ..resources.packing import EMPTY_CLUSTER_PACKER, ClusterTally, PackingScorer, node_tally_entries
from .node_orders import IndexedNode
from .slots import SlotArray


class ClusterClaimMix(NamedTuple):
    """The claims on `nodes`, and the packer for them."""

    nodes: SlotArray[IndexedNode]
    tally: ClusterTally
    packer: PackingScorer

    @classmethod
    def empty(cls) -> ClusterClaimMix:
        return cls(SlotArray(), Counter(), EMPTY_CLUSTER_PACKER)

    def updated_to(self, nodes: SlotArray[IndexedNode]) -> ClusterClaimMix:
        """Returns the workload of another version of the nodes. It looks only at those that differ."""
        if nodes is self.nodes:
            return self
        change: ClusterTally = Counter()
        for slot in nodes.slots_changed_since(self.nodes):
            old, new = _record_if_living(self.nodes.get(slot)), _record_if_living(nodes.get(slot))
            if old is None or new is None or _tally_inputs(old) != _tally_inputs(new):
                _add_to_tally(change, old, -1)
                _add_to_tally(change, new, 1)
        if not any(change.values()):
            return ClusterClaimMix(nodes, self.tally, self.packer)
        tally = self.tally.copy()
        tally += change
        return ClusterClaimMix(nodes, tally, PackingScorer(tally))


def _record_if_living(node: IndexedNode | None) -> NodeRecord | None:
    return node.record if node is not None and node.record.state.is_living else None


def _tally_inputs(record: NodeRecord) -> tuple[int, int, tuple[int, ...]]:
    """Returns what the tally of a node depends on. Most changes of a record are new vitals, which do not matter."""
    return id(record.usage), id(record.capabilities), record.gpus_taken


def _add_to_tally(tally: ClusterTally, record: NodeRecord | None, sign: int) -> None:
    if record is not None:
        for key, amount in node_tally_entries(
            free_capacity_of(record), () if record.usage is None else record.usage.shapes
        ):
            tally[key] += sign * amount
