"""Keeps cluster-wide totals of claimed and free resources, which bin packing uses to score a placement."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from ..nodes.node_record import NodeRecord
from ..nodes.node_stock import free_capacity_of
from ..resources.packing import EMPTY_CLUSTER_PACKER, ClusterTally, PackingScorer, node_contributions_to_cluster_totals
from .orders import IndexedNode
from .slots import SlotArray


class ClusterClaimTally(NamedTuple):
    """A tally of the claims and the free capacity on the living nodes, and the bin-packing scorer for that tally."""

    nodes: SlotArray[IndexedNode]
    tally: ClusterTally
    packer: PackingScorer

    @classmethod
    def empty(cls) -> ClusterClaimTally:
        return cls(SlotArray(), Counter(), EMPTY_CLUSTER_PACKER)

    def updated_to(self, nodes: SlotArray[IndexedNode]) -> ClusterClaimTally:
        """Returns the totals brought up to date with `nodes`. Only the nodes that have changed are counted again."""
        if nodes is self.nodes:
            return self
        # For each node whose claims or capacity changed, subtract its old amounts and add its new ones.
        change: ClusterTally = Counter()
        for slot in nodes.slots_changed_since(self.nodes):
            old, new = _record_if_living(self.nodes.get(slot)), _record_if_living(nodes.get(slot))
            if old is None or new is None or _claims_fingerprint(old) != _claims_fingerprint(new):
                _add_to_tally(change, old, -1)
                _add_to_tally(change, new, 1)
        # Build a new scorer only if the totals changed.
        if not any(change.values()):
            return ClusterClaimTally(nodes, self.tally, self.packer)
        tally = self.tally.copy()
        tally += change
        return ClusterClaimTally(nodes, tally, PackingScorer(tally))


def _record_if_living(node: IndexedNode | None) -> NodeRecord | None:
    return node.record if node is not None and node.record.state.is_living else None


def _claims_fingerprint(record: NodeRecord) -> tuple[int, int, tuple[int, ...]]:
    """Returns a value that changes when the node's claims or capabilities do, to detect that it needs a recount.

    Load measurements change most often, and are deliberately left out.
    """
    return id(record.usage), id(record.capabilities), record.gpus_taken


def _add_to_tally(tally: ClusterTally, record: NodeRecord | None, sign: int) -> None:
    """Adds the node's claims and free capacity to the tally if `sign` is 1, and subtracts them if it is -1."""
    if record is None:
        return
    claim_shapes = () if record.usage is None else record.usage.shapes
    for key, amount in node_contributions_to_cluster_totals(free_capacity_of(record), claim_shapes):
        tally[key] += sign * amount
