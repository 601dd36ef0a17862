"""Checks argument types, so that a mistake raises a clear TypeError instead of an AttributeError inside the rules."""

from __future__ import annotations

from typing import TypeGuard, TypeVar

from ...capabilities.requirement.requirement import PlacementRequirement
from ..experience.cluster_state import ClusterState
from ..index.view import View
from ..nodes.facts import NodeFacts
from ..nodes.node_record import NodeRecord
from ..request.options import Options
from ..request.policy import Policy, ScorePolicy
from ..request.task import Task
from ..resources.demand import Demand
from ..rules.select import Decision
from ..rules.situation import Situation

_Kind = TypeVar("_Kind")

# Programs may pass objects of their own classes that wrap or imitate shoal's classes. An object is accepted as a type
# in this table if it has one of the attributes listed for that type. A runtime-checkable protocol would not work,
# because it misses attributes that `__getattr__` provides.
_TYPICAL_ATTRIBUTES: dict[type, tuple[str, ...]] = {
    ClusterState: ("observations",),
    Decision: ("first_task",),
    Demand: ("gpu_count",),
    NodeFacts: ("free_mb", "turboquant_verified"),
    NodeRecord: ("usage",),
    Options: ("names_nodes",),
    PlacementRequirement: ("node_keys",),
    Policy: ("rank",),
    ScorePolicy: ("skew",),
    Situation: ("deciding",),
    Task: ("min_free_ram_mb", "required_tools"),
    View: ("remember",),
}


def is_or_imitates(value: object, kind: type[_Kind]) -> TypeGuard[_Kind]:
    """Returns True if the value is an instance of `kind`, or an object of another class that imitates `kind`."""
    if isinstance(value, kind):
        return True
    if type(value) in _TYPICAL_ATTRIBUTES:
        return False
    return any(hasattr(value, name) for name in _TYPICAL_ATTRIBUTES[kind])


def check_argument_type(value: object, kind: type[_Kind], argument: str) -> _Kind:
    """Returns `value` if it is a `kind` or imitates one. Otherwise raises a TypeError that names the `argument`."""
    if isinstance(value, kind) or is_or_imitates(value, kind):
        return value
    raise argument_type_error(argument, f"shoal.placement.{kind.__name__}", value)


def argument_type_error(argument: str, expected: str, value: object) -> TypeError:
    got = type(value).__name__
    # Add the module if both classes have the same name. For example, the client has its own `Decision` class.
    if expected.endswith(f".{got}"):
        got = f"{type(value).__module__}.{got}"
    return TypeError(f"{argument}: expected {expected}, got {got}")
