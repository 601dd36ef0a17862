"""The bases of this package's values and messages. They travel and are stored as maps, so they can grow.

A reader ignores fields and kinds that it does not know, and a field that is added later must have a default. attrs and
dataclasses would do this too, but importing either takes a fifth of the time of `shoal exec`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Self, dataclass_transform

from ...errors import BadFrame

_CLASSES: dict[str, type[PlainValue]] = {}
_KINDS: dict[str, type[JobMessage]] = {}


@dataclass_transform(kw_only_default=True, frozen_default=True)
class PlainValue:  # noqa: PLW1641 - its fields may be lists
    """A value whose annotations are its fields.

    Each is what msgpack can carry, or is annotated as another `PlainValue`.
    """

    _types: ClassVar[Mapping[str, str]] = {}

    def __init_subclass__(cls) -> None:
        cls._types = {
            **cls._types,
            **{name: kind for name, kind in cls.__annotations__.items() if "ClassVar" not in kind},
        }
        _CLASSES[cls.__name__] = cls

    def __init__(self, **fields: object) -> None:
        if not fields.keys() <= self._types.keys():
            raise TypeError(f"{type(self).__name__} has no field {min(fields.keys() - self._types.keys())!r}")
        vars(self).update(fields)

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and all(getattr(self, name) == getattr(other, name) for name in self._types)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({vars(self)})"

    def replace(self, **changes: object) -> Self:
        return type(self)(**vars(self) | changes)

    def to_map(self) -> dict[str, Any]:
        """Leaves out what is None, which readers of release 0.2 expect."""
        return {
            name: value.to_map() if isinstance(value, PlainValue) else value
            for name in self._types
            if (value := getattr(self, name)) is not None
        }

    @classmethod
    def from_map(cls, mapping: Mapping[str, Any]) -> Self:
        """Reads the result of `to_map`, also that of other releases. Raises BadFrame if a needed field is missing."""
        fields: dict[str, object] = {}
        for name, kind in cls._types.items():
            if name in mapping:
                inner = _CLASSES.get(kind.removesuffix(" | None"))
                fields[name] = mapping[name] if inner is None else inner.from_map(mapping[name])
            elif not hasattr(cls, name):
                raise BadFrame(f"{cls.__name__} lacks the field {name!r}")
        return cls(**fields)


class JobMessage(PlainValue):
    """A message between two processes of this package. The class statement names its `kind` on the wire."""

    _kind: ClassVar[str] = ""

    def __init_subclass__(cls, kind: str = "") -> None:
        super().__init_subclass__()
        cls._kind = kind
        if kind and _KINDS.setdefault(kind, cls) is not cls:
            raise TypeError(f"two messages have the kind {kind!r}")

    def to_map(self) -> dict[str, Any]:
        return {**super().to_map(), "kind": self._kind}


def message_from_map(mapping: Mapping[str, Any]) -> JobMessage:
    """Returns the message in a map. One of an unknown kind becomes a bare `JobMessage`, which no reader matches."""
    return _KINDS.get(mapping.get("kind", ""), JobMessage).from_map(mapping)
