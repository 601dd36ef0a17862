"""Encodes and decodes the list of inference servers, with their models, that a node gossips.

Each server and each model is sent as a *row*: a msgpack array of its fields in a fixed order. `sections.EnginesPayload`
embeds the rows in the gossiped description of the node's inference engines.
"""

import contextlib
from collections.abc import Callable, Iterable
from typing import Any, cast

from ...capabilities.engines.state import MAX_MODEL_FIGURE, SERVER_URL, EngineServer, ServedModel
from ...capabilities.values.checks import flag, integer, list_of, or_null, row_of, text
from ...capabilities.values.errors import ValueRefused

# Validates a gossiped name. Real names are shorter than this limit, which only guards against forged data.
_NAME = text(512).where(str.isprintable, "a name without control characters")
_MAX_ITEMS = 256
_OPTIONAL_NUMBER = or_null(integer(0, MAX_MODEL_FIGURE))
_MODEL_FIELDS = {
    "name": _NAME,
    "loaded": flag,
    "size_mb": _OPTIONAL_NUMBER,
    "context": _OPTIONAL_NUMBER,
    "aliases": list_of(_NAME, max_items=_MAX_ITEMS),
}
_SERVER = row_of(
    {
        "engine": _NAME,
        "url": _NAME.where(SERVER_URL.fullmatch, "the URL of a server"),
        "models": list_of(row_of(_MODEL_FIELDS), max_items=_MAX_ITEMS),
    }
)


def encode_server_rows(
    servers: Iterable[EngineServer], bytes_left: int, encoded_size: Callable[[object], int]
) -> list[list[Any]]:
    """Converts inference servers and their models to lists for gossip, leaving out what exceeds `bytes_left`.

    Each server becomes [engine, URL, list of models]. A server may list many models that it has not loaded. Those
    models are left out first.
    """
    # Add the servers first, each with an empty list of models.
    model_rows_by_server: dict[EngineServer, list[Any]] = {}
    for server in servers:
        # Allow 2 more bytes, because the msgpack header of the list of models grows when the list gets long.
        empty_server_row: list[Any] = [server.engine, server.url, []]
        bytes_left -= encoded_size(empty_server_row) + 2
        if bytes_left >= 0:
            model_rows_by_server[server] = []

    # Spend the remaining bytes on models, starting with the loaded models of all servers.
    models = ((model, model_rows) for server, model_rows in model_rows_by_server.items() for model in server.models)
    for model, model_rows in sorted(models, key=lambda pair: not pair[0].loaded):
        model_row = [getattr(model, name) for name in _MODEL_FIELDS]
        bytes_left -= encoded_size(model_row)
        if bytes_left >= 0:
            model_rows.append(model_row)
    return [[server.engine, server.url, model_rows] for server, model_rows in model_rows_by_server.items()]


def decode_server_rows(value: object) -> tuple[EngineServer, ...]:
    """Decodes a gossiped list of inference servers. Skips invalid entries instead of rejecting the whole message."""
    servers: list[EngineServer] = []
    for row in cast("list[object]", value) if type(value) is list else ():
        with contextlib.suppress(ValueRefused):
            fields = _SERVER(row, "servers")
            servers.append(
                EngineServer(**fields | {"models": tuple(ServedModel(**model) for model in fields["models"])})
            )
    return tuple(servers)
