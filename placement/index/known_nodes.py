"""Tells the refusals of requirements which labels the nodes have: from an index, or from a plain list of nodes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import chain, filterfalse

from ...capabilities.requirement.refusals.known_nodes import LabelValues, has_digit
from ...capabilities.values.devices import DeviceGroup
from ...capabilities.values.labels import NODE_FACTS
from ..nodes.facts import NodeFacts
from ..nodes.node_record import NodeRecord
from .index import Index
from .label_index import LabelIndex


class IndexedNodes:
    """The `KnownNodes` of an index. It notes whether the answers have used labels other than `own_keys`."""

    def __init__(self, index: Index, own_keys: frozenset[str] = frozenset()) -> None:
        self._index = index
        self._own_keys = own_keys
        self.has_read_other_labels: bool = False

    def label_index(self, key: str) -> LabelIndex:
        return self._index.facets.index_for_label(key, LabelIndex.build)

    def has_key(self, key: str) -> bool:
        if key in NODE_FACTS:
            return True
        self.has_read_other_labels |= key not in self._own_keys
        return bool(self.label_index(key).nodes_with_label)

    def values(self, key: str) -> LabelValues:
        if key == "node.id":
            return LabelValues(self._index.slot_of)
        if key == "node.name":
            return self._index.names.distinct_names(self._index.records)
        self.has_read_other_labels |= key not in self._own_keys
        return self.label_index(key).distinct_values()

    def device_values(self, kind: str, field: str) -> LabelValues:
        return _device_values(kind, field, self._index.facets.masks_by_devices())

    def key_with_value(self, text: str) -> str | None:
        # Nodes mostly have the same words, so they form few groups.
        self.has_read_other_labels = True
        index, texts_of = self._index, _texts_of if has_digit(text) else _words_of
        groups = index.group_cached(index.present, texts_of, texts_of)
        masks = (mask & index.present for texts, mask in groups.items() if text in texts)
        nodes = (node.record for mask in masks for node in index.indexed_nodes.items_in_mask(mask))
        return _first_key_with_value(nodes, text)

    def words(self) -> Iterable[str]:
        self.has_read_other_labels = True
        index = self._index
        groups = index.group_cached(index.present, _words_of, _words_of)
        return frozenset[str]().union(*(words for words, mask in groups.items() if mask & index.present))


class ListedNodes:
    """The `KnownNodes` of a list, for a caller that has no index."""

    def __init__(self, nodes: Sequence[NodeFacts]) -> None:
        self._nodes = nodes
        self._values: dict[str, LabelValues] = {}

    def has_key(self, key: str) -> bool:
        return key in NODE_FACTS or any(node.capabilities and key in node.capabilities.labels for node in self._nodes)

    def values(self, key: str) -> LabelValues:
        if key not in self._values:
            if key in ("node.id", "node.name"):
                values = [node.node_id if key == "node.id" else node.name for node in self._nodes]
            else:
                values = [own[key] for it in self._nodes if it.capabilities and key in (own := it.capabilities.labels)]
            self._values[key] = LabelValues(values)
        return self._values[key]

    def device_values(self, kind: str, field: str) -> LabelValues:
        return _device_values(kind, field, (node.capabilities.devices for node in self._nodes if node.capabilities))

    def key_with_value(self, text: str) -> str | None:
        return _first_key_with_value(self._nodes, text) if text in self._keys_and_values else None

    def words(self) -> Iterable[str]:
        return filterfalse(has_digit, (each for each in self._keys_and_values if isinstance(each, str)))

    @cached_property
    def _keys_and_values(self) -> set[object]:
        labels = [node.capabilities.labels for node in self._nodes if node.capabilities]
        return set[object]().union(*labels, *(each.values() for each in labels), (node.name for node in self._nodes))


def _device_values(kind: str, field: str, device_lists: Iterable[Sequence[DeviceGroup]]) -> LabelValues:
    groups = (group for devices in device_lists for group in devices if group.kind == kind)
    return LabelValues(group.compared[field] for group in groups if field in group.compared)


def _texts_of(node: NodeRecord) -> frozenset[str]:
    """Returns the node's name, and the values of its labels that are text."""
    values = node.capabilities.labels.values() if node.capabilities else ()
    return frozenset(value for value in (node.name, *values) if isinstance(value, str))


def _words_of(node: NodeRecord) -> frozenset[str]:
    """Returns those of the node's texts and keys that have no digits."""
    keys = node.capabilities.labels if node.capabilities else ()
    return frozenset(filterfalse(has_digit, chain(_texts_of(node), keys)))


def _first_key_with_value(nodes: Iterable[NodeRecord | NodeFacts], text: str) -> str | None:
    for node in nodes:
        if node.name == text:
            return "node.name"
        if node.capabilities and text in (labels := node.capabilities.labels).values():
            return next(key for key, value in labels.items() if value == text)
    return None
