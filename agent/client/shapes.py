"""Shapes: descriptions of plain values, to check an answer before it is read.

A shape describes the allowed types at every position. Values without a shape must still be plain (text, numbers, Bools,
None, lists and maps with text keys) within `DEPTH`. Then they can be shown and written as JSON.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Any, Protocol

    class Shape(Protocol):
        """A description of the allowed types at every position of a value."""

        def check(self, value: Any) -> None:
            """Raises NoFit when the value does not fit."""
            ...

        @property
        def schema(self) -> dict[str, Any]:
            """Returns the shape as a JSON Schema, as far as possible."""
            ...


# Limit of nested values, far above real answers and below the limits of JSON and recursion.
DEPTH = 24
_SCALARS = (str, int, bool, type(None))
_JSON_NAMES = {str: "string", int: "integer", bool: "boolean", float: "number", type(None): "null"}


class NoFit(ValueError):
    """A value does not fit. `path`: its position; `wanted`: what is expected there."""

    def __init__(self, wanted: str, got: object) -> None:
        super().__init__(wanted)
        self.wanted = wanted
        self.got: str = "nothing" if got is ABSENT else "null" if got is None else type(got).__name__
        self.path: str = ""

    @property
    def text(self) -> str:
        """Tells what was found where, after "the answer"."""
        where = f" at {self.path}" if self.path and self.path.isprintable() else ""
        return f"holds {self.got}{where}, where {self.wanted} is expected"

    def within(self, step: str) -> NoFit:
        self.path = f"{step}{'.' if self.path and self.path[0] != '[' else ''}{self.path}"
        return self


ABSENT = object()


class OfType:
    """A value of exactly one of these types. A Bool is not a number."""

    def __init__(self, wanted: str, *kinds: type) -> None:
        self._wanted = wanted
        self._kinds = kinds

    @property
    def schema(self) -> dict[str, Any]:
        names = [_JSON_NAMES[kind] for kind in self._kinds]
        # In JSON, a float includes every number.
        names = [name for name in names if name != "integer" or "number" not in names]
        return {"type": names[0] if len(names) == 1 else names}

    def check(self, value: Any) -> None:
        if type(value) not in self._kinds:
            raise NoFit(self._wanted, value)


class Where:
    """A shape with an additional condition."""

    def __init__(self, shape: Shape, holds: Callable[[Any], object], wanted: str) -> None:
        self._shape = shape
        self._holds = holds
        self._wanted = wanted

    @property
    def schema(self) -> dict[str, Any]:
        return {**self._shape.schema, "description": self._wanted}

    def check(self, value: Any) -> None:
        self._shape.check(value)
        if not self._holds(value):
            raise NoFit(self._wanted, value)


class Either:
    """Accepts a value if any of the shapes accepts it; otherwise raises the last shape's error."""

    def __init__(self, *shapes: Shape) -> None:
        self._others = shapes[:-1]
        self._last = shapes[-1]

    @property
    def schema(self) -> dict[str, Any]:
        return {"anyOf": [shape.schema for shape in (*self._others, self._last)]}

    def check(self, value: Any) -> None:
        for shape in self._others:
            try:
                return shape.check(value)
            except NoFit:
                continue
        return self._last.check(value)


class ListOf:
    """A list whose items fit the shape."""

    def __init__(self, shape: Shape) -> None:
        self._shape = shape

    @property
    def schema(self) -> dict[str, Any]:
        return {"type": "array", "items": self._shape.schema}

    def check(self, value: Any) -> None:
        if not _is(value, list):
            raise NoFit("a list", value)
        for place, item in enumerate(value):
            try:
                self._shape.check(item)
            except NoFit as error:
                raise error.within(f"[{place}]") from None


class MapOf:
    """A map with text keys."""

    def __init__(self, shape: Shape) -> None:
        self._shape = shape

    @property
    def schema(self) -> dict[str, Any]:
        return {"type": "object", "additionalProperties": self._shape.schema}

    def check(self, value: Any) -> None:
        for key, item in _items(value):
            try:
                self._shape.check(item)
            except NoFit as error:
                raise error.within(key) from None


class Fields:
    """A map with the fields in `must`, and possibly those in `may`. Others can have any plain value."""

    def __init__(self, must: Mapping[str, Shape], may: Mapping[str, Shape] | None = None) -> None:
        self.must: dict[str, Shape] = dict(must)
        self.may: dict[str, Shape] = dict(may or {})

    def also(self, must: Mapping[str, Shape] | None = None, may: Mapping[str, Shape] | None = None) -> Fields:
        return Fields({**self.must, **(must or {})}, {**self.may, **(may or {})})

    @property
    def schema(self) -> dict[str, Any]:
        known = {**self.must, **self.may}
        return {
            "type": "object",
            "properties": {name: shape.schema for name, shape in known.items()},
            "required": sorted(self.must),
        }

    def check(self, value: Any) -> None:
        for key, item in _items(value):
            try:
                (self.must.get(key) or self.may.get(key) or PLAIN).check(item)
            except NoFit as error:
                raise error.within(key) from None
        for key in self.must:
            if key not in value:
                raise NoFit("something", ABSENT).within(key)


class Plain:
    """Any plain value."""

    @property
    def schema(self) -> dict[str, Any]:
        return {}

    def check(self, value: Any) -> None:
        self._look(value, DEPTH)

    def _look(self, value: Any, depth: int) -> None:
        if type(value) in _SCALARS:
            return
        if _is(value, float):
            NUMBER.check(value)
        elif depth == 0:
            raise NoFit(f"at most {DEPTH} levels", value)
        elif _is(value, list):
            for item in value:
                self._look(item, depth - 1)
        else:
            for _, item in _items(value):
                self._look(item, depth - 1)


def _is(value: Any, kind: type) -> bool:
    return type(value) is kind


def _items(value: Any) -> Any:
    if not _is(value, dict):
        raise NoFit("a map", value)
    for key in value:
        if type(key) is not str:
            raise NoFit("a map by text", key)
    return value.items()


def one_of(*texts: str) -> Where:
    return Where(TEXT, texts.__contains__, f"one of {', '.join(texts)}")


TEXT = OfType("text", str)
FLAG = OfType("true or false", bool)
INT = OfType("a whole number", int)
COUNT = Where(INT, lambda value: value >= 0, "a whole number from 0")
NOTHING = OfType("null", type(None))
# JSON has no form for infinity and NaN. Larger numbers come only from a hostile agent, and overflow when converted.
NUMBER = Where(OfType("a number", int, float), lambda value: abs(value) < 1 << 64, "a finite number of at most 64 bits")
SCALAR = OfType("text, a whole number, true or false", str, int, bool)
PLAIN = Plain()
