"""Finds the servers in a view that have the model of a task."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice

from ..nodes.node_record import NodeRecord
from ..nodes.served_models import ModelOffer, offers_model, offers_of
from ..rules.running import Readiness
from .index import Index
from .suited import stored_in, with_model
from .view import View

# Limit of the other nodes on which a reachable server is sought. Thousands may have a common model loaded.
_MAX_TRIED = 16


def best_offer(view: View, key: str, chosen: NodeRecord | None, client: str) -> tuple[NodeRecord, ModelOffer] | None:
    """Returns the server for the model with this `served_key`: one that has it loaded, else one on the chosen node.

    Those that a program on the node `client` can reach come first, and among them the chosen node.
    """
    found = [] if chosen is None else [(chosen, offer) for offer in offers_of(chosen) if key in offer.keys]
    if not any(offer.model.loaded and offer.url(node, client) for node, offer in found):
        # The placement has just asked the index the same, so this reads few nodes.
        loaded = with_model(view.index, view.index.present, Readiness.LOADED, key)
        for node in islice(_records(view.index, loaded), _MAX_TRIED):
            found += ((node, offer) for offer in offers_of(node) if key in offer.keys and offer.model.loaded)
    return min(found, key=lambda pair: (not pair[1].model.loaded, not pair[1].url(pair[0], client)), default=None)


def _records(index: Index, mask: int) -> Iterator[NodeRecord]:
    while mask:
        yield index.indexed_nodes.chosen(mask & -mask)[0].record
        mask &= mask - 1


def is_only_served(index: Index, key: str) -> bool:
    """Returns True if a server has the model with this `served_key`, but no engine has told its figures."""
    if any(stored_in(index, key)):
        return False
    holders = index.where(index.present, "has_engines", lambda node: node.engines is not None)
    return bool(index.where(holders, (ModelOffer, key), partial(offers_model, key=key, loaded=False)))
