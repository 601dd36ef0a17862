"""Looks up the words of a description among the labels and names of the nodes of a view."""

from __future__ import annotations

from ..nodes.named_in_words import has_label
from ..nodes.node_record import NodeRecord
from ..request.cluster_words import cluster_words
from .view import View


def words_of_view(view: View, rest: str) -> tuple[str, ...]:
    """Returns the words of a description that name a label or node in the view (see `cluster_words`). Cached."""
    index = view.index

    def any_has_label(key: str, word: str) -> bool:
        # Reject a word that is no label key first, to save a scan of all nodes and an entry in the index's cache.
        if not any(key in keys for keys in key_sets):
            return False
        return bool(index.where(index.present, ("spelled", key, word), lambda node: has_label(node, key, word)))

    words: tuple[str, ...] | None = view.derived.get((cluster_words, rest))
    if words is None:
        key_sets = index.grouped(index.present, "label_keys", _label_keys)
        words = cluster_words(rest, any_has_label, lambda name: index.names.has_lower(name, index.records))
        view.remember((cluster_words, rest), words)
    return words


def _label_keys(node: NodeRecord) -> frozenset[str]:
    return frozenset(() if node.capabilities is None else node.capabilities.labels)
