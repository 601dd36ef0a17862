"""Keeps pickled requirements loadable by releases before 0.16.

Those releases lack the class `FormTerm`, which represents conditions such as `price<0.5`. So the pickle holds a
substitute: the object that they would parse from the same text. The original is stored under an extra key, which they
ignore and this release reads.

A single `FormTerm` is pickled by wrapping it in a requirement, so that the same substitution applies.
"""

import copyreg
import itertools
import operator
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from .compat_terms import to_legacy_term
from .form_terms import FormTerm, Unquoted
from .terms import AnyOf, Constraint, Not

_Class = TypeVar("_Class", bound=type)
# The key under which the pickled state stores the `FormTerm`s. Its value is a dict from a term's index to the term's
# operator and values. Terms are numbered in the order in which `_map_terms` visits them.
_FORM_TERMS = "form terms"
_SavedTerms = dict[int, tuple[str, list[object]]]


class _TermsPickledAsRequirement(list[Constraint]):
    """A pickling helper: it stores a whole requirement, and unpickles as that requirement's `constraints`."""

    def __init__(self, requirement: Any) -> None:
        super().__init__(requirement.constraints)
        self._requirement = requirement

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        return getattr, (self._requirement, "constraints")


def loadable_by_old_releases(requirement_class: _Class) -> _Class:
    """Decorates `PlacementRequirement` so that releases before 0.16, which lack `FormTerm`, can load its pickles.

    The pickle holds an older kind of term in place of each `FormTerm`, and the `FormTerm`s' data under an extra key.
    """
    default_getstate = vars(requirement_class)["__getstate__"]
    default_setstate = vars(requirement_class)["__setstate__"]

    def portable_state(requirement: Any) -> Any:
        legacy_terms, saved = _downgrade_terms_for_old_releases(requirement.constraints)
        if not saved:
            return default_getstate(requirement)
        return {**default_getstate(requirement_class(legacy_terms)), _FORM_TERMS: saved}

    def restore_form_terms(requirement: Any, state: Any) -> None:
        if _FORM_TERMS in state:
            terms = _restore_downgraded_terms(state["constraints"], state[_FORM_TERMS])
            state = default_getstate(requirement_class(terms))
        default_setstate(requirement, state)

    def reduce_lone_term(term: FormTerm) -> tuple[Any, ...]:
        """Implements pickling for a single `FormTerm`, so that releases that lack this class can load it.

        The term is wrapped in a requirement, whose pickle is already compatible, and is unwrapped on loading. A term
        that old releases cannot express is pickled in the normal way.
        """
        if to_legacy_term(term) is term:
            return term.__reduce__()
        return operator.getitem, (_TermsPickledAsRequirement(requirement_class([term])), 0)

    copyreg.pickle(FormTerm, reduce_lone_term)
    setattr(requirement_class, "__getstate__", portable_state)  # noqa: B010 - type checkers refuse to assign a method
    setattr(requirement_class, "__setstate__", restore_form_terms)  # noqa: B010
    return requirement_class


def _downgrade_terms_for_old_releases(constraints: Iterable[Constraint]) -> tuple[list[Constraint], _SavedTerms]:
    """Replaces each `FormTerm` with its equivalent in releases before 0.16. Also returns the data to undo that."""
    saved: _SavedTerms = {}
    positions = itertools.count()

    def replace(term: Any) -> Any:
        position = next(positions)
        if not isinstance(term, FormTerm):
            return term
        items = [(item.text, item.is_widened) if isinstance(item, Unquoted) else item for item in term.items]
        saved[position] = term.sign, list(items)
        return to_legacy_term(term)

    return _map_terms(constraints, replace), saved


def _restore_downgraded_terms(constraints: Iterable[Constraint], saved: _SavedTerms) -> list[Constraint]:
    """Rebuilds the `FormTerm`s that `_downgrade_terms_for_old_releases` took out of the constraints."""
    positions = itertools.count()

    def put_back(term: Any) -> Any:
        sign_and_items = saved.get(next(positions))
        if sign_and_items is None:
            return term
        sign, items = sign_and_items
        return FormTerm(term.key, sign, map(_restore_pickled_term_value, items))

    return _map_terms(constraints, put_back)


def _restore_pickled_term_value(saved: Any) -> Any:
    return saved if isinstance(saved, (str, int)) else Unquoted(*saved)


def _map_terms(constraints: Iterable[Constraint], replace: Callable[[Any], Any]) -> list[Constraint]:
    """Returns the constraints with `replace` applied to each term in order, including terms in `AnyOf` and `Not`."""
    result: list[Constraint] = []
    for term in constraints:
        if isinstance(term, AnyOf):
            result.append(AnyOf([_map_terms(alternative, replace) for alternative in term.alternatives]))
        elif isinstance(term, Not):
            result.append(Not(replace(term.term)))
        else:
            result.append(replace(term))
    return result
