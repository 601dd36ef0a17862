"""Converts the models that nodes serve to plain maps."""

from __future__ import annotations

from typing import Any

from ..index.model_servers import best_offer
from ..index.view import View
from ..models.model import Model
from ..nodes.node_record import NodeRecord
from ..nodes.served_models import ModelOffer
from ..rules.running import served_key
from ..rules.select import Decision


def offer_map(node: NodeRecord, offer: ModelOffer, client: str) -> dict[str, Any]:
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


def served_map(view: View, decision: Decision) -> dict[str, Any] | None:
    """Returns the row of the best server that has the model of a placement, for a program on this node; or None."""
    chosen = None if decision.node is None else decision.node.record
    return server_map(view, decision.situation.task.model, chosen, view.here)


def server_map(view: View, model: Model | None, chosen: NodeRecord | None, client: str) -> dict[str, Any] | None:
    found = (key := served_key(model)) and best_offer(view, key, chosen, client)
    return offer_map(*found, client) if found else None
