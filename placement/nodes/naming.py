"""The rule by which a caller names a node. Options, explanations and all calls of the agent use it.

A word is tried as an id, then as a name, then as an id prefix. Ids may be written in upper case. If the word matches
both living and gone nodes, only the living ones are returned: a reinstalled machine has its old name and a new id.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Generic, TypeVar

from .facts import NodeFacts
from .node_record import NodeRecord

# Minimum characters of an id prefix. Shorter ones would often match several nodes of a large cluster.
ID_PREFIX = 4

Node = TypeVar("Node", bound=NodeRecord | NodeFacts)


def is_id_prefix(wanted: str, node_id: str) -> bool:
    return len(wanted) >= ID_PREFIX and node_id.startswith(wanted.lower())


class NodeNames(Generic[Node]):
    """Finds nodes by id, name or id prefix. The table of names is built only when a lookup by id first fails."""

    def __init__(self, nodes: Callable[[], Iterable[Node]], by_id: Callable[[str], Node | None]) -> None:
        self._nodes = nodes
        self._by_id = by_id
        self._by_name: dict[str, list[Node]] | None = None

    def matching(self, wanted: str) -> Sequence[Node]:
        """Returns the nodes that match `wanted`, by the rule in the module docstring."""
        if exact := self._by_id(wanted) or self._by_id(wanted.lower()):
            return (exact,)
        nodes = self._names().get(wanted) or [node for node in self._nodes() if is_id_prefix(wanted, node.node_id)]
        return [node for node in nodes if node.state.is_living] or tuple(nodes)

    def _names(self) -> dict[str, list[Node]]:
        if self._by_name is None:
            names: dict[str, list[Node]] = {}
            for node in self._nodes():
                names.setdefault(node.name, []).append(node)
            self._by_name = names  # assigned when complete, because other threads may read it
        return self._by_name
