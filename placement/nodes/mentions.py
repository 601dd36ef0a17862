"""Finds the labels and node names that a task's free-text description mentions, by scanning a list of nodes."""

from __future__ import annotations

from collections.abc import Sequence

from ..request.mentions import cluster_words, is_spelled
from .facts import NodeFacts
from .node_record import NodeRecord


def has_label(node: NodeRecord | NodeFacts, key: str, word: str) -> bool:
    """Returns True if `word`, taken from a task's description, spells the value of the node's label `key`."""
    return node.capabilities is not None and is_spelled(node.capabilities.get(key), word)


def words_of_nodes(nodes: Sequence[NodeFacts], rest: str) -> tuple[str, ...]:
    """Returns the phrases in `rest` that name a label value (`rack a`) or a node (`on box`) among `nodes`.

    `rest` is the part of a task's description that the parser did not use.
    """
    living = (node.capabilities for node in nodes if node.state.is_living)
    records = [record.labels for record in living if record is not None]

    def any_has_label(key: str, word: str) -> bool:
        return any(is_spelled(labels[key], word) for labels in records if key in labels)

    return cluster_words(rest, any_has_label, lambda name: any(str(node.name).lower() == name for node in nodes))
