"""Converts every kind of task to a `Task` or a `Situation`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeAlias

import attrs

from ...capabilities.language.parser import parse_requirement
from ...capabilities.requirement.requirement import PlacementRequirement
from ..experience.cluster_state import NO_STATE, ClusterState
from ..request.described import described
from ..request.infer_task import Inference
from ..request.options import NO_OPTIONS, Options
from ..request.policy import Policy
from ..request.task import Task
from ..rules.situation import Situation
from ..wire.objects import stated_task, task_with_demand
from .agent_situation import AgentSituation
from .kinds import acts_as, expect, wrong_kind

TaskLike: TypeAlias = Task | Situation | Inference | PlacementRequirement | Mapping[str, object] | str


def task_of(given: TaskLike) -> Task:
    """Returns a `Task` as it is. Text, a map and an `Inference` are read as an agent reads them."""
    if acts_as(given, Task):
        if isinstance(given, Task) and isinstance(given.requirement, str):  # pyright: ignore[reportUnnecessaryIsInstance]
            return attrs.evolve(given, requirement=parse_requirement(given.requirement))
        return given
    if isinstance(given, Situation):
        return given.task
    if isinstance(given, Inference):
        return described(stated_task(given), infer=True)
    if isinstance(given, str):
        return described(Task(description=given), infer=True)
    if isinstance(given, PlacementRequirement):
        return Task(requirement=given)
    if isinstance(given, Mapping):
        return task_with_demand(dict(given), "task")
    raise wrong_kind("task", "a Task, Situation, Inference, requirement, text or map after the nodes", given)


def recorded_task(given: TaskLike) -> Task:
    """Returns the task from which the scope of its runs follows."""
    if isinstance(given, AgentSituation):
        return given.given_task
    return task_of(given)


def requirement_of(given: PlacementRequirement | str) -> PlacementRequirement:
    if acts_as(given, PlacementRequirement):
        return given
    if isinstance(given, str):
        return parse_requirement(given)
    raise wrong_kind("requirement", "a PlacementRequirement or its text (filter_candidates takes a task)", given)


def state_of(given: ClusterState | None) -> ClusterState:
    if given is None:
        return NO_STATE
    return expect(given, ClusterState, "state")


def situation_of(
    given: TaskLike,
    state: ClusterState | None = None,
    policy: Policy | None = None,
    now: float | None = None,
    options: Options = NO_OPTIONS,
) -> Situation:
    """Returns the situation of a call. A task gets the defaults of `place`. `state` replaces that of a situation."""
    if not acts_as(given, Situation):
        options = expect(options, Options, "options")
        return Situation(task_of(given), state_of(state), policy_of(policy), now=now or 0.0, options=options)
    if policy is not None or now is not None or options is not NO_OPTIONS:
        raise TypeError("a situation has its own policy, now and options; pass them when you make the situation")
    if state is None:
        return given
    return attrs.evolve(given, state=state_of(state))


def policy_of(given: Policy | None) -> Policy:
    if given is None:
        return Policy.banded
    return expect(given, Policy, "policy")
