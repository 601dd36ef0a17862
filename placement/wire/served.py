"""Converts the models that nodes serve to plain maps. Used by the agent's calls `models`, `place` and `reserve`."""

from __future__ import annotations

from typing import Any

from ..index.serving import best_offer
from ..index.view import View
from ..nodes.node_record import NodeRecord
from ..nodes.served import Offer
from ..rules.running import served_key
from ..rules.select import Decision


def offer_map(node: NodeRecord, offer: Offer, client: str) -> dict[str, Any]:
    """Returns a row of `models`, with the URL for a program on the node with the id `client`."""
    model = offer.model
    return {
        "model": model.name,
        "aliases": list(model.aliases),
        "node": node.name,
        "node_id": node.node_id,
        "engine": offer.engine,
        "loaded": model.loaded,
        "size_mb": model.size_mb,
        "context": model.context,
        "max_context": offer.max_context,
        "url": offer.url(node, client),
        "listens": offer.listens,
        "loopback_only": offer.is_loopback_only,
    }


def served_map(view: View, decision: Decision, client: str | None = None) -> dict[str, Any] | None:
    """Returns the row of the best server that has the task's model, or None. `client`: by default this node."""
    key, client = served_key(decision.situation.task.model), view.here if client is None else client
    found = key and best_offer(view, key, None if decision.node is None else decision.node.record, client)
    return offer_map(*found, client) if found else None
