"""Filters out closed nodes: those whose `only_for` setting reserves them for other work than this job."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ...client.client import Client
    from ...client.values import Node

# Maximum number of excluded nodes to request from the agent's `explain` call.
_MAX_EXPLAINED_NODES = 1000


def without_nodes_reserved_for_other_work(agent: Client, requirement: str, members: Iterable[Node]) -> list[Node]:
    """Returns `members` without the nodes whose `only_for` setting rejects work with this requirement.

    This uses `explain`, because `find` also omits nodes that are down or cordoned, and a job would wait for those.
    """
    nodes = list(members)
    if not any(node.only_for for node in nodes):
        return nodes
    answer = agent.call("explain", {"requirement": requirement, "limit": _MAX_EXPLAINED_NODES})
    excluded = answer["explanation"]["excluded"]
    closed = {row["node_id"] for row in excluded if any(reason["kind"] == "only_for" for reason in row["reasons"])}
    return [node for node in nodes if node.node_id not in closed]
