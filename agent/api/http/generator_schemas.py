"""Simplifies JSON Schemas, so that OpenAPI code generators can make working types from them.

A simplified schema accepts every value that the original accepts. Only the `openapi` module uses the simplified
schemas; the agent itself validates values exactly.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

# Declare all numbers as 64-bit. Without a `format`, code generators choose 32 bits, which is too small for values such
# as Unix timestamps.
_FORMAT_BY_NUMBER_TYPE = {"integer": "int64", "number": "double"}
_NULL = {"type": "null"}


def simplify_schema_for_codegen(exact_schema: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a simplified copy of a JSON Schema, which OpenAPI code generators can handle.

    Numbers get an explicit 64-bit format. A union is merged into one type, which may be nullable. A union that cannot
    be merged becomes a schema that accepts any value.
    """
    schema = dict(exact_schema)
    is_union = "anyOf" in schema or isinstance(schema.get("type"), list)
    if is_union:
        # Replace the union by one merged schema, and keep the other keywords, such as `description`.
        schema.pop("anyOf" if "anyOf" in schema else "type")
        return _merge_union_alternatives(_flatten_union_alternatives(exact_schema)) | schema

    if schema.get("type") in _FORMAT_BY_NUMBER_TYPE:
        schema["format"] = _FORMAT_BY_NUMBER_TYPE[schema["type"]]
    for keyword in ("items", "additionalProperties"):
        if isinstance(schema.get(keyword), dict):
            schema[keyword] = simplify_schema_for_codegen(schema[keyword])
    if schema.get("properties"):
        schema["properties"] = {
            name: simplify_schema_for_codegen(field) for name, field in schema["properties"].items()
        }
        # Allow unknown fields. Otherwise a generated Go client would reject fields that a later release adds.
        schema.setdefault("additionalProperties", True)
    return schema


def _flatten_union_alternatives(schema: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Returns the alternatives of a union schema as a flat list. For a schema that is no union, returns `[schema]`."""
    if "anyOf" in schema:
        return [choice for part in schema["anyOf"] for choice in _flatten_union_alternatives(part)]
    if isinstance(schema.get("type"), list):
        return [{"type": kind} for kind in schema["type"]]
    return [schema]


def _merge_union_alternatives(alternatives: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Merges the alternatives of a union into one JSON Schema, which is nullable if null is an alternative.

    Alternatives that cannot be merged become a schema that accepts any value.
    """
    # Drop the null alternative and any duplicates. Dicts are not hashable, so they are compared by their `repr`.
    non_null = list({repr(schema): schema for schema in alternatives if schema != _NULL}.values())
    json_types = {schema.get("type") for schema in non_null}
    if len(non_null) == 1:
        merged = non_null[0]
    elif non_null and all("properties" in schema for schema in non_null):
        merged = _merge_object_schemas(non_null)
    elif json_types in ({"string"}, {"boolean"}):
        merged = {"type": json_types.pop()}
    else:
        return {"x-shoal-any-of": list(alternatives)}

    simplified = simplify_schema_for_codegen(merged)
    if _NULL not in alternatives:
        return simplified
    if "type" not in simplified or "enum" in simplified:
        return {"anyOf": [_NULL, simplified]}
    # Write a nullable type as `[type, "null"]`, not with `anyOf`. Given `anyOf`, OpenAPI Generator wrongly makes other
    # fields of the same type nullable too.
    return simplified | {"type": [simplified["type"], "null"]}


def _merge_object_schemas(schemas: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Returns an object schema with the fields of all `schemas`. A field is required if every schema requires it."""
    fields: dict[str, Any] = {}
    for schema in schemas:
        for name, field in schema["properties"].items():
            fields.setdefault(name, {"anyOf": []})["anyOf"].append(field)
    required = [name for name in fields if all(name in schema.get("required", ()) for schema in schemas)]
    return {"type": "object", "properties": fields, "required": required}
