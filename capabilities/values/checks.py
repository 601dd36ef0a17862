"""Checks of plain data from a socket, a file or another node.

A check takes a value and its path. It returns the typed value, or raises `ValueRefused` with the path. Its schema
describes the same as a JSON Schema (2020-12), for API documents and query strings. `True` is not a number.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import attrs

from .errors import ValueRefused
from .labels import nearest

Schema = Mapping[str, Any]


@attrs.frozen
class Check:
    """One check. `schema`: the accepted values, empty where no document shows them."""

    run: Callable[[Any, str], Any]
    schema: Schema = attrs.field(factory=dict[str, Any])

    def __call__(self, value: Any, path: str = "") -> Any:
        return self.run(value, path)

    def described(self, text: str) -> Check:
        return Check(self.run, {**self.schema, "description": text})


def checked(schema: Schema) -> Callable[[Callable[[Any, str], Any]], Check]:
    """Makes a check of a function that raises `ValueRefused`: `@checked({"type": "boolean"})`."""
    return lambda run: Check(run, schema)


@checked({"type": "boolean"})
def flag(value: object, path: str) -> bool:
    if type(value) is not bool:
        raise ValueRefused(path, "true or false", value)
    return value


def integer(lowest: int, highest: int) -> Check:
    def check(value: object, path: str) -> int:
        if type(value) is not int or not lowest <= value <= highest:
            raise ValueRefused(path, f"a whole number from {lowest} to {highest}", value)
        return value

    return Check(check, {"type": "integer", "minimum": lowest, "maximum": highest})


# Limit of names, addresses and labels in bytes. Requirements have their own limit.
TEXT_BYTES = 1024


def text(longest: int = TEXT_BYTES, *, empty: bool = False) -> Check:
    """Returns a check for text of at most `longest` bytes."""

    def check(value: object, path: str) -> str:
        if type(value) is not str or not (value or empty):
            raise ValueRefused(path, "text", value)
        if len(value) > longest or len(value.encode("utf-8", "replace")) > longest:
            raise ValueRefused(path, f"at most {longest} bytes of text", len(value))
        return value

    return Check(check, {"type": "string", "maxLength": longest, **({} if empty else {"minLength": 1})})


def one_of(*choices: str) -> Check:
    def check(value: object, path: str) -> str:
        if type(value) is not str or value not in choices:
            raise ValueRefused(path, f"one of {', '.join(choices)}", value, close_to(value, choices))
        return value

    return Check(check, {"type": "string", "enum": [str(choice) for choice in choices]})


def _of_kind(value: object, path: str, wanted: str, *kinds: type) -> Any:
    if not isinstance(value, kinds):
        raise ValueRefused(path, wanted, type(value))
    return value


def list_of(check_item: Check, *, most: int, least: int = 0) -> Check:
    def check(value: Any, path: str) -> tuple[Any, ...]:
        items: Sequence[Any] = _of_kind(value, path, "a list", list, tuple)
        if not least <= len(items) <= most:
            raise ValueRefused(path, f"a list of {least} to {most} items", len(items))
        return tuple(check_item(item, f"{path}[{place}]") for place, item in enumerate(items))

    return Check(check, {"type": "array", "items": check_item.schema, "minItems": least, "maxItems": most})


def by_text(value: Any, path: str) -> Mapping[str, Any]:
    """Checks a map whose keys are text."""
    pairs: Mapping[Any, Any] = _of_kind(value, path, "a map", dict, Mapping)
    for key in pairs:
        if type(key) is not str:
            raise ValueRefused(path, "text for a key", key)
    return pairs


def map_of(check_key: Check, check_value: Check, *, most: int, least: int = 0) -> Check:
    def check(value: Any, path: str) -> dict[str, Any]:
        pairs = by_text(value, path)
        if not least <= len(pairs) <= most:
            raise ValueRefused(path, f"a map of {least} to {most} entries", len(pairs))
        return {check_key(key, path): check_value(item, f"{path}.{key}") for key, item in pairs.items()}

    bounds = {"minProperties": least, "maxProperties": most}
    return Check(check, {"type": "object", "additionalProperties": check_value.schema, **bounds})


def fields(known: Mapping[str, Check], *needed: str) -> Check:
    """Returns a check for a map of these fields, and no others. Null counts as absent."""

    def check(value: Any, path: str) -> dict[str, Any]:
        below = f"{path}." if path else ""
        given = {key: item for key, item in by_text(value, path).items() if item is not None}
        for key in given:
            if key not in known:
                close = close_to(key, known)
                raise ValueRefused(below + key, "a known field" if close else f"one of {', '.join(known)}", key, close)
        for key in needed:
            if key not in given:
                raise ValueRefused(below + key, "a value", None)
        return {key: known[key](item, below + key) for key, item in given.items()}

    schema = {
        "type": "object",
        "properties": {name: check.schema for name, check in known.items()},
        "additionalProperties": False,
        **({"required": list(needed)} if needed else {}),
    }
    return Check(check, schema)


def row_of(known: Mapping[str, Check], least: int | None = None) -> Check:
    """Returns a check for a list whose items are these fields in this order. It returns them as a map.

    Additional fields of later versions are ignored. Older versions may lack the fields after the first `least`.
    """
    needed = len(known) if least is None else least

    def check(value: Any, path: str) -> dict[str, Any]:
        items: Sequence[Any] = _of_kind(value, path, "a list", list, tuple)
        if len(items) < needed:
            raise ValueRefused(path, f"a list of at least {needed} fields", len(items))
        pairs = zip(known.items(), items, strict=False)
        return {name: check(item, f"{path}.{name}") for (name, check), item in pairs}

    return Check(check, {"type": "array", "minItems": needed})


def maybe(check: Check) -> Check:
    """Returns a check that accepts null too."""
    return Check(lambda value, path: None if value is None else check(value, path), check.schema)


def bytes_of(size: int) -> Check:
    """Returns a check for exactly `size` bytes."""

    def check(value: object, path: str) -> bytes:
        if type(value) is not bytes or len(value) != size:
            raise ValueRefused(path, f"{size} bytes", type(value))
        return value

    return Check(check, {"type": "string", "minLength": size, "maxLength": size})


def either(plain: Check, other: Check, when: type) -> Check:
    """Returns a check that uses `plain` for values of type `when`, and `other` for the rest."""

    def check(value: object, path: str) -> Any:
        return plain.run(value, path) if type(value) is when else other.run(value, path)

    return Check(check, {"anyOf": [plain.schema, other.schema]})


def close_to(value: object, known: Iterable[str]) -> str:
    """Returns a hint with the most similar known word; empty if there is none."""
    close = nearest(value, known) if type(value) is str else None
    return f"did you mean {close}?" if close else ""
