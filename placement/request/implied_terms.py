"""Tracks implied terms: the terms of a requirement that shoal derives from a task's description or model.

A fallback requirement replaces the caller's explicit terms, but usually keeps the implied ones.
"""

from __future__ import annotations

import attrs

from ...capabilities.requirement.gpu_constraints import has_gpu_requirement
from ...capabilities.requirement.requirement import PlacementRequirement, all_terms
from ...capabilities.requirement.terms import Constraint
from .task import Task


def add_implied_terms(task: Task, *terms: Constraint) -> Task:
    """Adds terms to the task's requirement, and records that shoal derived them and the caller did not state them."""
    requirement = (task.requirement or PlacementRequirement()).with_terms(*terms)
    return attrs.evolve(task, requirement=requirement, implied_terms=(*task.implied_terms, *terms))


def fallback_with_implied_terms(fallback: PlacementRequirement, task: Task) -> PlacementRequirement:
    """Returns the requirement that the task has with this fallback.

    A fallback replaces the caller's own terms. It replaces an implied term only if it says something new on the same
    subject, or if the task has no other terms to replace.
    """
    terms = () if task.requirement is None else task.requirement.constraints
    implied = [term for term in terms if term in task.implied_terms]
    if not implied or len(implied) == len(terms):
        return fallback
    changed = {_term_subject(term) for term in all_terms(each for each in fallback.constraints if each not in terms)}
    kept = (term for term in implied if _term_subject(term) not in changed and term not in fallback.constraints)
    return fallback.with_terms(*kept)


def _term_subject(term: Constraint) -> str:
    return "gpu" if has_gpu_requirement(PlacementRequirement((term,))) else term.key
