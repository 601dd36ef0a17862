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
    """Returns the fallback requirement, plus the terms that shoal derived from the task's description or model.

    A derived (implied) term is dropped if the fallback has a new term on the same subject, such as the GPU. All implied
    terms are dropped if the task has no explicit terms, because the fallback would otherwise replace nothing.
    """
    terms = () if task.requirement is None else task.requirement.constraints
    implied = [term for term in terms if term in task.implied_terms]
    if not implied or len(implied) == len(terms):
        return fallback
    new_terms = all_terms(term for term in fallback.constraints if term not in terms)
    new_subjects = {_term_subject(term) for term in new_terms}
    kept = (term for term in implied if _term_subject(term) not in new_subjects and term not in fallback.constraints)
    return fallback.with_terms(*kept)


def _term_subject(term: Constraint) -> str:
    return "gpu" if has_gpu_requirement(PlacementRequirement((term,))) else term.key
