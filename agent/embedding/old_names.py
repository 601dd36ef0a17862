"""Keeps old attribute names of nodes working, for programs that were written for shoal's first release.

In that release, an embedded agent returned the placement code's internal objects, such as `NodeRecord` and `NodeFacts`.
Queries now return `Node` objects, to which this module adds the old attributes. shoal itself does not use these
attributes.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any, TypeVar

from ...placement.nodes.derive import facts_of

_Class = TypeVar("_Class", bound=type)

_RECORD_ATTRIBUTES = (
    "age",
    "capabilities",
    "engines",
    "fast_link",
    "network_class",
    "reserved",
    "reserved_mb",
    "vitals_at",
)
_FACTS_ATTRIBUTES = (
    "allocatable_mb",
    "apple",
    "ollama",
    "resident_models",
    "resources",
    "status",
    "tools",
    "turboquant",
)


def add_legacy_node_attributes(node_class: _Class) -> _Class:
    """A class decorator that adds a property for each node attribute that shoal's first release offered.

    The class must keep its `NodeRecord` in `_source`. Properties are used because a `__getattr__` would slow down every
    attribute access.
    """
    readers: dict[str, Any] = {"record": attrgetter("_source"), "is_local": attrgetter("here")}
    readers |= {name: attrgetter(f"_source.{name}") for name in _RECORD_ATTRIBUTES}
    readers |= {name: _make_legacy_node_attribute_getter(name) for name in _FACTS_ATTRIBUTES}
    for name, reader in readers.items():
        setattr(node_class, name, property(reader))
    return node_class


def _make_legacy_node_attribute_getter(name: str) -> Any:
    """Returns a property getter for an old node attribute that must be computed from the node's record.

    The getter computes the node's `NodeFacts`, such as its allocatable memory, and returns the field `name`.
    """

    def read(node: Any) -> Any:
        return getattr(facts_of(node.record, node.node_id if node.here else ""), name)

    return read
