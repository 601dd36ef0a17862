"""The models that the engines of a node offer, and the URLs at which another node reaches them."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from typing import NamedTuple

import attrs

from ...capabilities.engines.commands import OLLAMA
from ...capabilities.engines.state import LLAMA_CPP, LLAMA_SERVER, SERVER_URL, Engines, ServedModel
from ...capabilities.requirement.model_keys import parse_model_key
from ..models.model import normalise_model_name
from .node_record import NodeRecord


class ModelOffer(NamedTuple):
    """A model that one inference engine on a node offers.

    `listen_url` is the URL to which the server is bound; None if the node does not report it, as with an agent of release 0.2. `max_context` is the longest context that the model allows. `name_keys` are the model's names, normalised by `normalise_model_name`.
    """

    model: ServedModel
    engine: str
    listen_url: str | None
    max_context: int | None
    name_keys: frozenset[str]

    @property
    def is_loopback_only(self) -> bool:
        found = SERVER_URL.fullmatch(self.listen_url or "")
        return found is not None and _is_loopback(found[2])

    def url_for_client(self, node: NodeRecord, client: str) -> str | None:
        """Returns the URL for a program on the node with the id `client`; None if it has none."""
        found, host = SERVER_URL.fullmatch(self.listen_url or ""), node.addr.rpartition(":")[0]
        if found is None or (bound := _parse_ip_address(found[2])) is None:
            return None
        if not bound.is_unspecified:
            # If a node itself is reached at loopback, then the whole cluster is on one machine.
            return self.listen_url if not bound.is_loopback or client == node.node_id or _is_loopback(host) else None
        own = _parse_ip_address(host)
        if own is None or own.version > bound.version:  # `::` also takes IPv4, but `0.0.0.0` no IPv6
            host = "127.0.0.1" if client == node.node_id else node.name
        return f"{found[1]}{host}{found[3]}"


def _parse_ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return None


def _is_loopback(host: str) -> bool:
    return (address := _parse_ip_address(host)) is not None and address.is_loopback


def model_offers_of(node: NodeRecord) -> tuple[ModelOffer, ...]:
    if node.engines is None:
        return ()
    offers: tuple[ModelOffer, ...] | None = node.derived.get(ModelOffer)
    if offers is None:
        offers = node.derived[ModelOffer] = tuple(_list_model_offers(node.engines))
    return offers


def _list_model_offers(engines: Engines) -> Iterator[ModelOffer]:
    stored = {model.name: model for model in engines.stored}
    rows: list[tuple[ServedModel, str, str | None]]
    rows = [(model, server.engine, server.url) for server in engines.servers for model in server.models]
    for model in () if engines.servers else engines.models:
        rows.append((ServedModel(name=model.name), LLAMA_SERVER if model.engine == LLAMA_CPP else model.engine, None))
    loaded = {model.name for model, engine, _ in rows if engine == OLLAMA}
    first = next((server.url for server in engines.servers if server.engine == OLLAMA), None)
    rows += ((ServedModel(name=name, loaded=False), OLLAMA, first) for name in stored if name not in loaded)
    for model, engine, url in rows:
        on_disk = stored.get(model.name) if engine == OLLAMA else None
        sized = model if on_disk is None else attrs.evolve(model, size_mb=on_disk.size_mb)
        yield ModelOffer(
            sized, engine, url, on_disk and on_disk.context, frozenset(map(normalise_model_name, model.names))
        )


def offers_model(node: NodeRecord, key: str, *, loaded: bool) -> bool:
    """Returns True if the node offers the model with the normalised name `key`. With `loaded`, it must be in memory."""
    return any(key in offer.name_keys and (offer.model.loaded or not loaded) for offer in model_offers_of(node))


def meets_model_term(node: NodeRecord, key: str) -> bool:
    """Returns True if `key`, the key of a requirement's term, names a model that the node has."""
    term = parse_model_key(key)
    return term is not None and offers_model(node, normalise_model_name(term.name), loaded=term.loaded)
