"""The text for a node that other nodes cannot reach at its address (see `gossip.membership.reachability`)."""

from __future__ import annotations

from ...gossip.engine.node import Node
from ...gossip.values.address import address_text


def unreachable_text(node: Node) -> str:
    """Returns one sentence for status, doctor and service manager; empty while others reach this node."""
    if not node.unreachable:
        return ""
    problem = f"other nodes cannot reach {address_text(node.address)}"
    if node.seen_at is not None and node.seen_at != node.address:
        return f"{problem}; packets of this node arrive from {address_text(node.seen_at)}"
    return f"{problem}, although they receive this node's packets"
