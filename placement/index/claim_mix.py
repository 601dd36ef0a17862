"""Sums up the claims of all nodes for packing, and follows their changes. Only `query_cache` uses it."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from ..nodes.node_record import NodeRecord
from ..nodes.node_stock import room_of
from ..resources.packing import NO_WORKLOAD, Packer, Tally, tally_of
from .node_orders import IndexedNode
from .slots import Slots


class Workload(NamedTuple):
    """The claims on `nodes`, and the packer for them."""

    nodes: Slots[IndexedNode]
    tally: Tally
    packer: Packer

    @classmethod
    def none(cls) -> Workload:
        return cls(Slots(), Counter(), NO_WORKLOAD)

    def on(self, nodes: Slots[IndexedNode]) -> Workload:
        """Returns the workload of another version of the nodes. It looks only at those that differ."""
        if nodes is self.nodes:
            return self
        change: Tally = Counter()
        for slot in nodes.changed_since(self.nodes):
            old, new = _counted(self.nodes.get(slot)), _counted(nodes.get(slot))
            if old is None or new is None or _stock_parts(old) != _stock_parts(new):
                _add(change, old, -1)
                _add(change, new, 1)
        if not any(change.values()):
            return Workload(nodes, self.tally, self.packer)
        tally = self.tally.copy()
        tally += change
        return Workload(nodes, tally, Packer(tally))


def _counted(node: IndexedNode | None) -> NodeRecord | None:
    return node.record if node is not None and node.record.state.is_living else None


def _stock_parts(record: NodeRecord) -> tuple[int, int, tuple[int, ...]]:
    """Returns what the tally of a node depends on. Most changes of a record are new vitals, which do not matter."""
    return id(record.usage), id(record.capabilities), record.gpus_taken


def _add(tally: Tally, record: NodeRecord | None, sign: int) -> None:
    if record is not None:
        for key, amount in tally_of(room_of(record), () if record.usage is None else record.usage.shapes):
            tally[key] += sign * amount
