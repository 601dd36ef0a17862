"""Keeps result objects usable as dicts, for programs written for shoal's first release.

In that release, results were plain dicts: `node["name"]`, `found["nodes"]`, `shoal.wait(3)["alive"]`. Today's result
classes inherit that access from the classes here. shoal itself never reads a result in this way. Pickles hold only
today's fields, so that each release can read them.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import Any, Self

# The optional keys of a node in shoal's first release, where a node was a dict. Old programs still read them with
# `node.get(key)`.
OPTIONAL_NODE_KEYS = frozenset(
    {"labels", "vitals", "vitals_age_ms", "here", "schedulable", "udp_broken", "error", "devices", "engines"}
)
_REQUIRED_NODE_KEYS = ("node_id", "name", "addr", "state", "generation", "incarnation")


class _KeyWithHint(str):
    """A string key whose `repr` appends a hint.

    A KeyError prints the `repr` of its key, so the error shows the hint while its `args` still equal `(key,)`.
    """

    __slots__ = ("hint",)
    hint: str

    def __repr__(self) -> str:
        return f"{super().__repr__()}: {self.hint}"

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)


def key_error_with_hint(key: str, hint: str) -> KeyError:
    """Returns a KeyError for `key` whose message also shows `hint`."""
    with_hint = _KeyWithHint(key)
    with_hint.hint = hint
    return KeyError(with_hint)


class LegacyDictAccessMixin:
    """A mixin that supports `result["key"]` and `"key" in result`, because shoal's first release returned dicts."""

    __slots__ = ()

    def _old_map(self) -> Mapping[str, Any]:
        """Returns the dict that shoal's first release returned in place of this object."""
        raise NotImplementedError

    def __getitem__(self, key: str) -> Any:
        # Iteration falls back to `__getitem__` with 0, 1, 2 and so on, so reject integer keys with a clear error.
        if not isinstance(key, str):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TypeError(f"a {type(self).__name__} is not a sequence")
        return self._old_map()[key]

    def __contains__(self, key: object) -> bool:
        return key in self._old_map()


class RawResponseMixin(LegacyDictAccessMixin):
    """A mixin for a result that keeps the raw data from which it was built, to support dict-style access.

    The raw data is the agent's response map or, in an embedded agent, an object of `shoal.placement`.
    """

    __slots__ = ("_origin",)

    def made_of(self, origin: object) -> Self:
        """Attaches the agent's raw response to this result object, and returns the object.

        Old programs use results as dicts, as in `found["nodes"]`, and such lookups read that response. An embedded
        agent may attach the placement library's own result instead.
        """
        # Bypass the normal `__setattr__`, because the subclasses are frozen dataclasses.
        object.__setattr__(self, "_origin", origin)
        return self

    def _old_map(self) -> Mapping[str, Any]:
        origin: Any = origin_of(self)
        return drop_none_values(origin, "explanation") if hasattr(origin, "keys") else {}

    def get(self, key: str, default: Any = None) -> Any:
        return self._old_map().get(key, default)


class LegacyDecisionAttributesMixin(RawResponseMixin):
    """A mixin that keeps four attributes of placement results working, for programs from shoal's first release.

    The attributes work only if the agent runs in the caller's process. A result that came over a socket lacks them.
    """

    __slots__ = ()
    chosen: Any = property(attrgetter("_origin.chosen"))
    filtered: Any = property(attrgetter("_origin.filtered"))
    ranking: Any = property(attrgetter("_origin.ranking"))
    situation: Any = property(attrgetter("_origin.situation"))


def origin_of(value: object) -> object:
    """Returns the raw data from which a query result was built, or None if the result does not keep it."""
    return getattr(value, "_origin", None)


class Counted(int):
    """The node count that `wait` and `join` return: an int that can also be indexed like the agent's response.

    For example, `shoal.wait(3)["alive"]` works as it did in shoal's first release, which returned a dict.
    """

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


def drop_none_values(fields: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """Returns a copy of `fields` without the None values. If `names` are given, only those keys can be dropped.

    This reproduces the result dicts of shoal's first release, which had no key for an unknown value.
    """
    return {name: value for name, value in fields.items() if value is not None or (names and name not in names)}


def node_to_legacy_dict(node: Any) -> dict[str, Any]:
    """Converts a `Node` to the dict that shoal's first release returned for a node."""
    row = {name: getattr(node, name) for name in (*_REQUIRED_NODE_KEYS, "weight", "error")}
    row |= {
        "here": node.here or None,
        "schedulable": None if node.schedulable == "yes" else node.schedulable,
        "udp_broken": node.udp_broken or None,
        "labels": dict(node.labels) or None,
        "vitals": node.vitals and drop_none_values(node.vitals._asdict()),
        "vitals_age_ms": None if node.age_s is None else round(node.age_s * 1000),
    }
    return drop_none_values(row)


def change_to_legacy_dict(change: Any) -> dict[str, Any]:
    """Converts a `Change` to the event dict that `watch` yielded in shoal's first release."""
    if change.kind in ("snapshot", "resync"):
        return {
            "event": change.kind,
            "nodes": list(map(node_to_legacy_dict, change.nodes)),
            "isolated": change.isolated,
        }
    nodes = {
        name: node_to_legacy_dict(node) for name in ("node", "other") if (node := getattr(change, name)) is not None
    }
    return {"event": change.kind, "node_id": change.node_id, "at": change.at, **nodes}
