"""Looks up the words of a description among the labels and names of a list of nodes."""

from __future__ import annotations

from collections.abc import Sequence

from ..request.cluster_words import cluster_words, is_spelled
from .facts import NodeFacts
from .node_record import NodeRecord


def has_label(node: NodeRecord | NodeFacts, key: str, word: str) -> bool:
    """Returns True if the word means the node's value of this label."""
    return node.capabilities is not None and is_spelled(node.capabilities.get(key), word)


def words_of_nodes(nodes: Sequence[NodeFacts], rest: str) -> tuple[str, ...]:
    """Returns `cluster_words` for a list of nodes."""
    keys: set[str] = set()
    for node in nodes:
        if node.capabilities is not None:
            keys.update(node.capabilities.labels)

    def any_has_label(key: str, word: str) -> bool:
        return key in keys and any(has_label(node, key, word) for node in nodes if node.state.is_living)

    return cluster_words(rest, any_has_label, lambda name: any(node.name.lower() == name for node in nodes))
