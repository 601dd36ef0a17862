"""Finds the servers in a view that have the model of a task. Used by `placing` and `wire/served`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from itertools import islice

import attrs

from ...capabilities.requirement.model_keys import ModelTerm
from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.requirement.terms import IsTrue
from ...capabilities.values.errors import ValueRefused
from ..nodes.node_record import NodeRecord
from ..nodes.served import Offer, offers_model, offers_of
from ..request.task import Task
from ..rules.running import served_key
from .index import Index
from .suited import stored_in
from .view import View

# Limit of the other nodes on which a reachable server is sought. Thousands may have a common model loaded.
_MAX_TRIED = 16


def best_offer(view: View, key: str, chosen: NodeRecord | None, client: str) -> tuple[NodeRecord, Offer] | None:
    """Returns the server for the model with this `served_key`: one that has it loaded, else one on the chosen node.

    Those that a program on the node `client` can reach come first, and among them the chosen node.
    """
    found = [] if chosen is None else [(chosen, offer) for offer in offers_of(chosen) if key in offer.keys]
    if not any(offer.model.loaded and offer.url(node, client) for node, offer in found):
        for node in islice(_records(view.index, _having(view.index, key, loaded=True)), _MAX_TRIED):
            found += ((node, offer) for offer in offers_of(node) if key in offer.keys and offer.model.loaded)
    return min(found, key=lambda pair: (not pair[1].model.loaded, not pair[1].url(pair[0], client)), default=None)


def _having(index: Index, key: str, *, loaded: bool) -> int:
    holders = index.where(index.present, "has_engines", lambda node: node.engines is not None)
    return holders and index.where(holders, (Offer, key, loaded), partial(offers_model, key=key, loaded=loaded))


def _records(index: Index, mask: int) -> Iterator[NodeRecord]:
    while mask:
        yield index.indexed_nodes.chosen(mask & -mask)[0].record
        mask &= mask - 1


def with_served_model(view: View, task: Task) -> Task:
    """Sends a task to the nodes that serve its model, if nothing else is known of that name, such as an alias."""
    read = task.reading
    model = task.model if read is None else read.model or read.possible_model
    if model is None or model.has_size or (read is not None and read.starts_server):
        return task
    key, requirement = served_key(model), task.requirement or PlacementRequirement()
    if (task.demand and task.demand.gpu_count) or any(stored_in(view.index, key)):
        return task
    with contextlib.suppress(ValueRefused):
        if _having(view.index, key, loaded=False) and (term := ModelTerm(model.name).key) not in requirement.node_keys:
            model = attrs.evolve(model, is_given=False)
            read = read and attrs.evolve(read, model=model)
            requirement = requirement.with_terms(IsTrue(term))
            return attrs.evolve(task, model=task.model and model, reading=read, requirement=requirement)
    return task
