"""The answers of the first release, which were maps: `node["name"]`, `found["nodes"]`, `shoal.wait(3)["alive"]`.

The values inherit from the classes here, so that programs written for that release keep working. Nothing in shoal
reads a value in this way. Pickles hold only the fields of today, so that each release can read them.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import Any, Self

# The fields that a node's map had only sometimes, so that programs read them with `get`.
OPTIONAL_OF_NODE = frozenset(
    {"labels", "vitals", "vitals_age_ms", "here", "schedulable", "udp_broken", "error", "devices", "engines"}
)
_ALWAYS_OF_NODE = ("node_id", "name", "addr", "state", "generation", "incarnation")


class _KeyWithHint(str):
    """A key whose `repr` adds a hint. A KeyError prints that `repr`, while its `args` still equal `(key,)`."""

    __slots__ = ("hint",)
    hint: str

    def __repr__(self) -> str:
        return f"{super().__repr__()}: {self.hint}"

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)


def missing_key(key: str, hint: str) -> KeyError:
    """Returns the error for a key that a value lacks, with a hint in its message."""
    with_hint = _KeyWithHint(key)
    with_hint.hint = hint
    return KeyError(with_hint)


class ReadsAsMap:
    """Gives a value the keys of the map that it once was."""

    __slots__ = ()

    def _old_map(self) -> Mapping[str, Any]:
        raise NotImplementedError

    def __getitem__(self, key: str) -> Any:
        if not isinstance(key, str):  # pyright: ignore[reportUnnecessaryIsInstance] - iteration asks for 0, 1, 2 ...
            raise TypeError(f"a {type(self).__name__} is not a sequence")
        return self._old_map()[key]

    def __contains__(self, key: object) -> bool:
        return key in self._old_map()


class KeepsOrigin(ReadsAsMap):
    """A value that remembers what it was made of: the socket's map, or in an embedded agent placement's own object."""

    __slots__ = ("_origin",)

    def made_of(self, origin: object) -> Self:
        object.__setattr__(self, "_origin", origin)  # the values are frozen
        return self

    def _old_map(self) -> Mapping[str, Any]:
        origin: Any = origin_of(self)
        return known(origin, "explanation") if hasattr(origin, "keys") else {}

    def get(self, key: str, default: Any = None) -> Any:
        return self._old_map().get(key, default)


class WasPlacements(KeepsOrigin):
    """The attributes that a decision had in an embedded agent. A decision from a socket does not have them."""

    __slots__ = ()
    chosen: Any = property(attrgetter("_origin.chosen"))
    filtered: Any = property(attrgetter("_origin.filtered"))
    ranking: Any = property(attrgetter("_origin.ranking"))
    situation: Any = property(attrgetter("_origin.situation"))


def origin_of(value: object) -> object:
    return getattr(value, "_origin", None)


class Counted(int):
    """The number that `wait` and `join` return. Its items are those of the agent's whole answer."""

    answer: Mapping[str, Any]

    @classmethod
    def of(cls, number: int, answer: Mapping[str, Any]) -> Counted:
        counted = cls(number)
        counted.answer = answer
        return counted

    def __getitem__(self, key: str) -> Any:
        return self.answer[key]

    def __reduce__(self) -> tuple[Any, ...]:
        return int, (int(self),)


def known(fields: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """Returns the fields without the nulls of these names, or of all. The first release left out what is unknown."""
    return {name: value for name, value in fields.items() if value is not None or (names and name not in names)}


def node_map(node: Any) -> dict[str, Any]:
    """Returns the map that a `Node` was."""
    row = {name: getattr(node, name) for name in (*_ALWAYS_OF_NODE, "weight", "error")}
    row |= {
        "here": node.here or None,
        "schedulable": None if node.schedulable == "yes" else node.schedulable,
        "udp_broken": node.udp_broken or None,
        "labels": dict(node.labels) or None,
        "vitals": node.vitals and known(node.vitals._asdict()),
        "vitals_age_ms": None if node.age_s is None else round(node.age_s * 1000),
    }
    return known(row)


def change_map(change: Any) -> dict[str, Any]:
    """Returns the event that a `Change` was."""
    if change.kind in ("snapshot", "resync"):
        return {"event": change.kind, "nodes": list(map(node_map, change.nodes)), "isolated": change.isolated}
    nodes = {name: node_map(node) for name in ("node", "other") if (node := getattr(change, name)) is not None}
    return {"event": change.kind, "node_id": change.node_id, "at": change.at, **nodes}
