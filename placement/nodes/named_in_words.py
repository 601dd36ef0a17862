"""Looks up the words of a description among the labels and names of a list of nodes."""

from __future__ import annotations

from collections.abc import Sequence

from ..request.cluster_words import cluster_words, is_spelled
from .facts import NodeFacts
from .node_record import NodeRecord


def has_label(node: NodeRecord | NodeFacts, key: str, word: str) -> bool:
    """Returns True if a word of a description equals the node's value of the label `key` (see `is_spelled`)."""
    return node.capabilities is not None and is_spelled(node.capabilities.get(key), word)


def words_of_nodes(nodes: Sequence[NodeFacts], rest: str) -> tuple[str, ...]:
    """Returns the words of a description that name a label or node among these nodes (see `cluster_words`)."""
    living = (node.capabilities for node in nodes if node.state.is_living)
    records = [record.labels for record in living if record is not None]

    def any_has_label(key: str, word: str) -> bool:
        return any(is_spelled(labels[key], word) for labels in records if key in labels)

    return cluster_words(rest, any_has_label, lambda name: any(node.name.lower() == name for node in nodes))
