"""Chooses which requirement a claim uses: the task's own, or one of its fallbacks.

`place` takes the first requirement that one node meets now. A claim needs room for all its copies, and may wait.
The functions here take a decision for each requirement, in the caller's order.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import attrs

from .claim_planning import capacity_if_all_return, capacity_if_idle, capacity_now, limit_weak_gpus
from .groups.copies_on_node import CopiesOnNode
from .groups.shape import GroupShape
from .index.view import View
from .request.implied_terms import fallback_with_implied_terms
from .request.options import Options
from .request.task import Task
from .rules.select import Decision


def fallback_tasks(task: Task, options: Options) -> list[Task]:
    """Returns the task as it is with each of its fallbacks."""
    return [attrs.evolve(task, requirement=fallback_with_implied_terms(each, task)) for each in options.fallbacks]


def place_each_requirement(
    place: Callable[[Task, Options], Decision], task: Task, options: Options, avoid_graphics: Mapping[int, bool | None]
) -> list[Decision]:
    """Returns the decision of `place` for each requirement. `avoid_graphics`: by the position of a fallback."""
    if not options.fallbacks:
        return [place(task, options)]
    alone = attrs.evolve(options, fallbacks=())
    decisions = [place(task, alone)]
    for position, other in enumerate(fallback_tasks(task, options)):
        decision = place(attrs.evolve(other, avoids_graphics=avoid_graphics.get(position)), alone)
        decision.fallback = position
        decision.first_task = decisions[0].first_task
        decisions.append(decision)
    return decisions


def choose_decision_to_claim(
    decisions: Sequence[Decision], view: View, shape: GroupShape, limits: Mapping[str, int]
) -> Decision:
    """Returns the first decision with room for all copies now, or else the one to wait for. `limits`: by node id."""
    if len(decisions) > 1:
        for decision in decisions:
            if has_capacity_now(decision, shape, limits):
                return decision
    return choose_decision_to_wait_for(decisions, view, shape)


def choose_decision_to_wait_for(decisions: Sequence[Decision], view: View, shape: GroupShape) -> Decision:
    """Returns the first decision with room on idle nodes, or else with nodes that may return, or else the first."""
    if len(decisions) > 1:
        for decision in decisions:
            if shape.fits_in(capacity_if_idle(decision, view, shape.copies)):
                return decision
        for decision in decisions:
            if shape.fits_in(capacity_if_all_return(decision, shape.copies)):
                return decision
    return decisions[0]


def has_capacity_now(decision: Decision, shape: GroupShape, limits: Mapping[str, int]) -> bool:
    if shape.copies == 1 and not limits:
        return decision.ok
    return shape.fits_in(capacity_now(decision, shape.copies, limits))


def first_layout_that_fits_now(
    decisions: Sequence[Decision], shape: GroupShape, limits: Mapping[str, int]
) -> list[CopiesOnNode]:
    """Returns the layout for the first decision with room now; no parts if none has."""
    for decision in decisions:
        room = limit_weak_gpus(decision, capacity_now(decision, shape.copies, limits), shape)
        if parts := shape.lay_out(room, decision.situation.now):
            return parts
    return []


def change_task_and_fallbacks(task: Task, options: Options, change: Callable[[Task], Task]) -> tuple[Task, Options]:
    """Applies a change of the task's requirement to its fallbacks too."""
    if options.fallbacks:
        changed = [change(each).requirement for each in fallback_tasks(task, options)]
        # The fallbacks now have their implied terms. Later, the terms of the change would pass for the caller's own.
        task = attrs.evolve(task, implied_terms=())
        options = attrs.evolve(options, fallbacks=tuple(each for each in changed if each is not None))
    return change(task), options
