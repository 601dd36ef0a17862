"""Finds the labels and node names that a task's free-text description mentions, using the index of a cluster view."""

from __future__ import annotations

from ..nodes.mentions import has_label
from ..nodes.node_record import NodeRecord
from ..request.mentions import cluster_words
from .view import View


def words_of_view(view: View, rest: str) -> tuple[str, ...]:
    """Returns the phrases in `rest` that name a label value (`rack a`) or a node (`on box`) of the view.

    `rest` is the part of a task's description that the parser did not use. The lookups are cached.
    """
    index = view.index

    def any_has_label(key: str, word: str) -> bool:
        # Return early if no node has the label `key`. That saves a scan of all nodes and an entry in the index's cache.
        key_sets = index.grouped(index.present, "label_keys", _label_keys)
        if not any(key in keys for keys in key_sets):
            return False
        return bool(index.where(index.present, ("spelled", key, word), lambda node: has_label(node, key, word)))

    words: tuple[str, ...] | None = view.derived.get((cluster_words, rest))
    if words is None:
        words = cluster_words(rest, any_has_label, lambda name: index.names.has_lower(name, index.records))
        view.remember((cluster_words, rest), words)
    return words


def _label_keys(node: NodeRecord) -> frozenset[str]:
    return frozenset(() if node.capabilities is None else node.capabilities.labels)
