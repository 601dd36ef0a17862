"""Rewrites JSON Schemas into the subset from which code generators make working types. `openapi` uses it.

Every value that was valid stays valid. The agent itself checks values against the exact shapes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

# Without a format, generators choose 32 bits, which cannot hold a `generation` or a Unix time.
_FORMATS = {"integer": "int64", "number": "double"}
_NULL = {"type": "null"}


def for_generators(exact: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a schema whose numbers have a width, and whose only unions are with null."""
    schema = dict(exact)
    if "anyOf" in schema or isinstance(schema.get("type"), list):
        schema.pop("anyOf" if "anyOf" in schema else "type")
        return _united(_choices(exact)) | schema
    if schema.get("type") in _FORMATS:
        schema["format"] = _FORMATS[schema["type"]]
    for keyword in ("items", "additionalProperties"):
        if isinstance(schema.get(keyword), dict):
            schema[keyword] = for_generators(schema[keyword])
    if schema.get("properties"):
        schema["properties"] = {name: for_generators(field) for name, field in schema["properties"].items()}
        schema.setdefault("additionalProperties", True)  # or Go's client refuses the fields of a later release
    return schema


def _choices(schema: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    if "anyOf" in schema:
        return [choice for part in schema["anyOf"] for choice in _choices(part)]
    if isinstance(schema.get("type"), list):
        return [{"type": kind} for kind in schema["type"]]
    return [schema]


def _united(choices: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Objects become one object with the fields of all. Different types become "any value"."""
    others = list({repr(choice): choice for choice in choices if choice != _NULL}.values())
    kinds = {choice.get("type") for choice in others}
    if len(others) == 1:
        united = others[0]
    elif others and all("properties" in choice for choice in others):
        fields: dict[str, Any] = {}
        for choice in others:
            for name, field in choice["properties"].items():
                fields.setdefault(name, {"anyOf": []})["anyOf"].append(field)
        required = [name for name in fields if all(name in choice.get("required", ()) for choice in others)]
        united = {"type": "object", "properties": fields, "required": required}
    elif kinds in ({"string"}, {"boolean"}):
        united = {"type": kinds.pop()}
    else:
        return {"x-shoal-any-of": list(choices)}
    schema = for_generators(united)
    if _NULL not in choices:
        return schema
    if "type" not in schema or "enum" in schema:
        return {"anyOf": [_NULL, schema]}
    # With `anyOf` here, OpenAPI Generator would also make other fields of this type nullable.
    return schema | {"type": [schema["type"], "null"]}
