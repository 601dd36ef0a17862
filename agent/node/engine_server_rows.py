"""Encodes and decodes the servers in the section of the engines."""

import contextlib
from collections.abc import Callable, Iterable
from typing import Any, cast

from ...capabilities.engines.state import MAX_MODEL_FIGURE, SERVER_URL, EngineServer, ServedModel
from ...capabilities.values.checks import flag, integer, list_of, or_null, row_of, text
from ...capabilities.values.errors import ValueRefused

# Limits that only a forged section exceeds: bytes of a name, and items of a list.
_NAME = text(512).where(str.isprintable, "a name without control characters")
_MAX_ITEMS = 256
_FIGURE = or_null(integer(0, MAX_MODEL_FIGURE))
_FIELDS = {
    "name": _NAME,
    "loaded": flag,
    "size_mb": _FIGURE,
    "context": _FIGURE,
    "aliases": list_of(_NAME, max_items=_MAX_ITEMS),
}
_SERVER = row_of(
    {
        "engine": _NAME,
        "url": _NAME.where(SERVER_URL.fullmatch, "the URL of a server"),
        "models": list_of(row_of(_FIELDS), max_items=_MAX_ITEMS),
    }
)


def encode_server_rows(servers: Iterable[EngineServer], left: int, size: Callable[[object], int]) -> list[list[Any]]:
    """Returns rows of at most `left` bytes. Loaded models come before those on disk, of which a router has many."""
    rows: dict[EngineServer, list[Any]] = {}
    for server in servers:
        row: list[Any] = [server.engine, server.url, []]
        if (left := left - size(row) - 2) >= 0:  # a long list has a longer header
            rows[server] = row
    models = ((model, row) for server, row in rows.items() for model in server.models)
    for model, row in sorted(models, key=lambda pair: not pair[0].loaded):
        fields = [getattr(model, name) for name in _FIELDS]
        if (left := left - size(fields)) >= 0:
            row[2].append(fields)
    return list(rows.values())


def decode_server_rows(value: object) -> tuple[EngineServer, ...]:
    """Decodes the rows. Skips invalid ones, so that the rest of the section stays known."""
    servers: list[EngineServer] = []
    for row in cast("list[object]", value) if type(value) is list else ():
        with contextlib.suppress(ValueRefused):
            fields = _SERVER(row, "servers")
            servers.append(
                EngineServer(**fields | {"models": tuple(ServedModel(**model) for model in fields["models"])})
            )
    return tuple(servers)
