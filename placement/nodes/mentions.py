"""Finds the labels and node names that a task's free-text description mentions, by scanning a list of nodes."""

from __future__ import annotations

from collections.abc import Sequence

from ..request.mentions import find_label_and_node_mentions, word_matches_value
from .facts import NodeFacts
from .node_record import NodeRecord


def label_value_matches(node: NodeRecord | NodeFacts, key: str, word: str) -> bool:
    """Returns True if `word`, taken from a task's description, spells the value of the node's label `key`."""
    return node.capabilities is not None and word_matches_value(node.capabilities.get(key), word)


def find_label_and_node_names_in_text(nodes: Sequence[NodeFacts], unparsed: str) -> tuple[str, ...]:
    """Returns the phrases in `unparsed` that name a label value (`rack a`) or a node (`on box`) among `nodes`.

    `unparsed` is the leftover text of a task's free-text description, which the parser did not understand.
    """
    living = (node.capabilities for node in nodes if node.state.is_living)
    records = [record.labels for record in living if record is not None]

    def any_has_label(key: str, word: str) -> bool:
        return any(word_matches_value(labels[key], word) for labels in records if key in labels)

    return find_label_and_node_mentions(
        unparsed, any_has_label, lambda name: any(str(node.name).lower() == name for node in nodes)
    )
