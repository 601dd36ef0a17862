"""Finds the model servers in a view that have a task's model."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice

from ..nodes.node_record import NodeRecord
from ..nodes.served_models import ModelOffer, model_offers_of, offers_model
from ..rules.running import ModelReadiness
from .index import Index
from .suited import mask_with_model, stored_in
from .view import View

# Maximum number of other nodes to check for a reachable model server. Thousands may have a common model loaded.
_MAX_NODES_CHECKED = 16


def best_model_server(
    view: View, key: str, chosen: NodeRecord | None, client: str
) -> tuple[NodeRecord, ModelOffer] | None:
    """Returns the server for this `model_lookup_key`: one that has it loaded, else one on the chosen node.

    Those that a program on the node `client` can reach come first, and among them the chosen node.
    """
    found = [] if chosen is None else [(chosen, offer) for offer in model_offers_of(chosen) if key in offer.name_keys]
    if not any(offer.model.loaded and offer.url_for_client(node, client) for node, offer in found):
        # The placement has just asked the index the same, so this reads few nodes.
        loaded = mask_with_model(view.index, view.index.living, ModelReadiness.LOADED, key)
        for node in islice(_records_in_mask(view.index, loaded), _MAX_NODES_CHECKED):
            found += ((node, offer) for offer in model_offers_of(node) if key in offer.name_keys and offer.model.loaded)
    return min(
        found, key=lambda pair: (not pair[1].model.loaded, not pair[1].url_for_client(pair[0], client)), default=None
    )


def _records_in_mask(index: Index, mask: int) -> Iterator[NodeRecord]:
    while mask:
        yield index.indexed_nodes.items_in_mask(mask & -mask)[0].record
        mask &= mask - 1


def is_model_only_served(index: Index, key: str) -> bool:
    """Returns True if a server offers the model, but no living node reports it among the models stored on disk.

    The model's metadata is then unknown. `key` is the model's `model_lookup_key`.
    """
    if any(stored_in(index, key)):
        return False
    holders = index.filter_cached(index.living, "has_engines", lambda node: node.engines is not None)
    return bool(index.filter_cached(holders, (ModelOffer, key), partial(offers_model, key=key, loaded=False)))
