"""Index of live nodes by name. If two have the same name, both are shown, but requests by name are refused."""

from ...placement.nodes.node_record import NodeRecord

# Limit of remembered name conflicts. A member that keeps changing its name could otherwise fill the memory.
_MOST_REPORTED = 1024


class Names:
    """Index of live node ids by name. `note` may run for each update of vitals, so an unchanged name must be cheap."""

    def __init__(self) -> None:
        self._name_of: dict[str, str] = {}
        self._holders: dict[str, dict[str, None]] = {}
        self._reported: dict[frozenset[str], None] = {}

    def note(self, record: NodeRecord) -> str | None:
        """Indexes the node's name. Returns the id of another live node with that name, once for each pair, or None."""
        node, name = record.node_id, record.name if record.state.is_living else ""
        if self._name_of.get(node, "") == name:
            return None
        self._remove_name(node)
        if not name:
            return None
        self._name_of[node] = name
        holders = self._holders.setdefault(name, {})
        other = next(iter(holders), None)
        holders[node] = None
        if other is None or (pair := frozenset((node, other))) in self._reported:
            return None
        self._reported[pair] = None
        if len(self._reported) > _MOST_REPORTED:
            del self._reported[next(iter(self._reported))]
        return other

    def forget(self, node: str) -> None:
        """Removes a node from the index, together with its reported name conflicts."""
        self._remove_name(node)
        if self._reported:
            self._reported = {pair: None for pair in self._reported if node not in pair}

    def _remove_name(self, node: str) -> None:
        name = self._name_of.pop(node, None)
        if name is not None:
            holders = self._holders[name]
            del holders[node]
            if not holders:
                del self._holders[name]
