"""Divides the load of a node into three bands, so that programs are notified only when it becomes busy or idle."""

from __future__ import annotations

# Lowest load of each band, in percent of the usable CPUs: 100 is one running task for each CPU.
_BANDS = (("full", 100), ("busy", 50), ("light", 0))
# Hysteresis in percentage points: a node drops to a lower band only when its load is more than this below the edge.
# Otherwise a load near an edge would change the band at each measurement.
_MARGIN = 10


class LoadBands:
    """The last band of each node."""

    def __init__(self) -> None:
        self._edges: dict[str, int] = {}

    def moved(self, node_id: str, load1_centi: int | None, usable_milli: int) -> str:
        """Records a node's load, and returns its new band; "" if the band is unchanged or this is the first sample."""
        if load1_centi is None or usable_milli <= 0:
            return ""
        load, before = 1000 * load1_centi // usable_milli, self._edges.get(node_id)
        name, edge = next(band for band in _BANDS if load >= band[1])
        if before is not None and before - _MARGIN <= load < before:
            return ""
        self._edges[node_id] = edge
        return "" if before in (None, edge) else name

    def forget(self, node_id: str) -> None:
        self._edges.pop(node_id, None)
