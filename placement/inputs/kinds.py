"""Checks the kind of an argument, so that a slip fails here, and not with an AttributeError deep inside the rules."""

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

# Programs also pass classes of their own that wrap or imitate ours. Each attribute here identifies such a stand-in.
# A runtime-checkable protocol would not do, because it misses the attributes that `__getattr__` provides.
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


def acts_as(value: object, kind: type[_Kind]) -> TypeGuard[_Kind]:
    """Returns True for an instance of `kind`, and for a program's stand-in for one."""
    if isinstance(value, kind):
        return True
    if type(value) in _TYPICAL_ATTRIBUTES:
        return False
    return any(hasattr(value, name) for name in _TYPICAL_ATTRIBUTES[kind])


def expect(value: object, kind: type[_Kind], argument: str) -> _Kind:
    """Returns the value of an argument. Raises TypeError unless it acts as `kind`."""
    if isinstance(value, kind) or acts_as(value, kind):
        return value
    raise wrong_kind(argument, f"shoal.placement.{kind.__name__}", value)


def wrong_kind(argument: str, expected: str, value: object) -> TypeError:
    got = type(value).__name__
    if expected.endswith(f".{got}"):  # clients have a `Decision` too
        got = f"{type(value).__module__}.{got}"
    return TypeError(f"{argument}: expected {expected}, got {got}")
