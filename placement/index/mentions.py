"""Finds the labels and node names that a task's free-text description mentions, using the index of a cluster view."""

from __future__ import annotations

from ..nodes.mentions import label_value_matches
from ..nodes.node_record import NodeRecord
from ..request.mentions import find_label_and_node_mentions
from .view import View


def find_mentioned_labels_and_nodes(view: View, unparsed: str) -> tuple[str, ...]:
    """Returns the phrases in `unparsed` that name a label value (`rack a`) or a node (`on box`) of the view.

    `unparsed` is the part of a task's description that the parser did not use. The lookups are cached.
    """
    index = view.index

    def any_has_label(key: str, word: str) -> bool:
        # Return early if no node has the label `key`. That saves a scan of all nodes and an entry in the query cache.
        key_sets = index.group_cached(index.present, "label_keys", _label_keys)
        if not any(key in keys for keys in key_sets):
            return False
        return bool(
            index.filter_cached(
                index.present, ("spelled", key, word), lambda node: label_value_matches(node, key, word)
            )
        )

    words: tuple[str, ...] | None = view.derived.get((find_label_and_node_mentions, unparsed))
    if words is None:
        words = find_label_and_node_mentions(
            unparsed, any_has_label, lambda name: index.names.has_lowercase_name(name, index.records)
        )
        view.remember((find_label_and_node_mentions, unparsed), words)
    return words


def _label_keys(node: NodeRecord) -> frozenset[str]:
    return frozenset(() if node.capabilities is None else node.capabilities.labels)
