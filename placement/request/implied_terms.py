"""Tracks which conditions of a task's requirement shoal added itself, such as `os=linux` for `build on linux`.

These "implied terms" come from the task's description or model. They matter when no node fits and a fallback
requirement is tried: the fallback replaces the caller's own conditions, but usually not the implied ones.
"""

from __future__ import annotations

import attrs

from ...capabilities.requirement.gpu_constraints import has_gpu_requirement
from ...capabilities.requirement.requirement import PlacementRequirement, all_terms
from ...capabilities.requirement.terms import Constraint
from .task import Task


def add_implied_terms(task: Task, *terms: Constraint) -> Task:
    """Adds conditions to the task's requirement, and marks them as inferred by shoal and not written by the caller."""
    requirement = (task.requirement or PlacementRequirement()).with_terms(*terms)
    return attrs.evolve(task, requirement=requirement, implied_terms=(*task.implied_terms, *terms))


def fallback_with_implied_terms(fallback: PlacementRequirement, task: Task) -> PlacementRequirement:
    """Returns the requirement to try when no node meets the task's own requirement.

    That is `fallback`, plus the conditions that shoal inferred for the task, such as `os=linux` for `build on linux`.
    """
    terms = () if task.requirement is None else task.requirement.constraints
    implied = [term for term in terms if term in task.implied_terms]
    # A fallback must replace something. If the caller wrote no conditions, it replaces the inferred ones.
    if not implied or len(implied) == len(terms):
        return fallback
    # Drop an inferred condition if the fallback has a new one on the same label, or if both are about GPUs.
    new_terms = all_terms(term for term in fallback.constraints if term not in terms)
    new_subjects = {_label_tested_by_term(term) for term in new_terms}
    kept = (
        term for term in implied if _label_tested_by_term(term) not in new_subjects and term not in fallback.constraints
    )
    return fallback.with_terms(*kept)


def _label_tested_by_term(term: Constraint) -> str:
    return "gpu" if has_gpu_requirement(PlacementRequirement((term,))) else term.key
