"""The view: an immutable snapshot of the cluster that queries read. Each change replaces it as a whole."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import attrs

from ...capabilities.record.record import NodeCapabilities
from ..nodes.node_record import NodeRecord
from ..request.errors import UnknownNode
from .index import Index

# Limit of answers kept with one view. Without it, a client that asks ever new questions would fill the memory.
_MOST_DERIVED = 64


@attrs.frozen(eq=False)
class View:
    """The known nodes, the deciding node (`here`, a node id), and whether it is cut off from most others.

    A change returns a new view. The time for this does not depend on the number of nodes, unless a node is added or
    removed. Readers of the old view are not disturbed. Dead and left nodes can be in the view, to explain answers; they
    are never chosen.
    """

    index: Index
    here: str = ""
    isolated: bool = False
    _by_name: dict[str, list[NodeRecord]] = attrs.field(factory=dict[str, list[NodeRecord]], init=False, repr=False)
    """The nodes by name, built at the first lookup by name."""
    derived: dict[object, Any] = attrs.field(factory=dict[object, Any], init=False, repr=False)
    """Values that callers computed from this view and keep with it; each caller has its own key."""

    def remember(self, question: object, answer: object) -> None:
        """Puts an answer into `derived`, which holds at most `_MOST_DERIVED`."""
        if len(self.derived) >= _MOST_DERIVED:
            self.derived.clear()
        self.derived[question] = answer

    @classmethod
    def of(cls, records: Iterable[NodeRecord] = (), here: str = "", *, isolated: bool = False) -> View:
        """Returns a view of these records. If two have the same node id, the later one counts."""
        return cls(Index.of(records), here, isolated)

    def replace(self, record: NodeRecord) -> View:
        """Returns a view with this record in place of its node's old one, or added.

        Pass the same `capabilities` object while the capabilities have not changed. Then the facets need no update.
        """
        return View(self.index.replaced(record), self.here, self.isolated)

    def remove(self, node_id: str) -> View:
        """Returns a view without the node."""
        return View(self.index.removed(node_id), self.here, self.isolated)

    def with_isolated(self, *, isolated: bool) -> View:
        return View(self.index, self.here, isolated)

    def get(self, node_id: str) -> NodeRecord | None:
        return self.index.get(node_id)

    def named(self, node: str) -> NodeRecord:
        """Returns the node with this id, or the only one with this name. Raises UnknownNode."""
        held = self.index.get(node)
        if held is not None:
            return held
        names = self._names()
        matches = names.get(node, ())
        if len(matches) == 1:
            return matches[0]
        from difflib import get_close_matches  # late, because only mistakes need it

        close = get_close_matches(node, names, n=1)
        raise UnknownNode(node, close[0] if close else None, len(matches))

    def _names(self) -> dict[str, list[NodeRecord]]:
        if not self._by_name:
            names: dict[str, list[NodeRecord]] = {}
            for record in self:
                names.setdefault(record.name, []).append(record)
            self._by_name.update(names)
        return self._by_name

    def capabilities_of(self, node: str) -> NodeCapabilities | None:
        """Returns the capabilities of a node by id or name, or None when there is no such node or record."""
        try:
            return self.named(node).capabilities
        except UnknownNode:
            return None

    @property
    def records(self) -> tuple[NodeRecord, ...]:
        return tuple(self.index.records())

    def __iter__(self) -> Iterator[NodeRecord]:
        return self.index.records()

    def __len__(self) -> int:
        return len(self.index.slot_of)

    def __contains__(self, node_id: object) -> bool:
        return node_id in self.index.slot_of
