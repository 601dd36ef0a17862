"""Leaves out of a list of members the nodes whose `only_for` keeps a job away."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ...client.client import Client
    from ...client.values import Node

# Limit of the excluded nodes that `explain` lists.
_EXPLAINED_NODES = 1000


def without_closed_nodes(agent: Client, requirement: str, members: Iterable[Node]) -> list[Node]:
    """Returns the nodes that take any work, or that the requirement asks for.

    `find` cannot tell, because it also leaves out the nodes that are down or cordoned, for which a job would wait.
    """
    nodes = list(members)
    if not any(node.only_for for node in nodes):
        return nodes
    excluded = agent.call("explain", {"requirement": requirement, "limit": _EXPLAINED_NODES})["explanation"]["excluded"]
    closed = {row["node_id"] for row in excluded if any(reason["kind"] == "only_for" for reason in row["reasons"])}
    return [node for node in nodes if node.node_id not in closed]
