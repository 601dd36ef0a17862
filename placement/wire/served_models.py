"""Converts the models that nodes serve to plain maps."""

from __future__ import annotations

from typing import Any

from ..index.model_servers import best_model_server
from ..index.view import View
from ..models.model import Model
from ..nodes.node_record import NodeRecord
from ..nodes.served_models import ModelOffer
from ..rules.running import model_lookup_key
from ..rules.select import Decision


def model_offer_to_map(node: NodeRecord, offer: ModelOffer, client: str) -> dict[str, Any]:
    """Describes a model that a node serves, as a row of the `models` call.

    The row's URL is the one to use from the node whose id is `client`.
    """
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
        "url": offer.url_for_client(node, client),
        "listens": offer.listen_url,
        "loopback_only": offer.is_loopback_only,
    }


def server_map_for_decision(view: View, decision: Decision) -> dict[str, Any] | None:
    """Describes the best server that has the task's model, with a URL for the local node; None if there is none."""
    chosen = None if decision.node is None else decision.node.record
    return server_map_for_model(view, decision.situation.task.model, chosen, view.here)


def server_map_for_model(
    view: View, model: Model | None, chosen: NodeRecord | None, client: str
) -> dict[str, Any] | None:
    """Describes the best server that has the model, with the URL to use from the node id `client`; or None."""
    key = model_lookup_key(model)
    if not key:
        return None
    server = best_model_server(view, key, chosen, client)
    return model_offer_to_map(*server, client) if server else None
