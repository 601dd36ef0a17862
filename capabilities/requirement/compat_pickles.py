"""Lets releases before 0.16, which lack the class `FormTerm`, load a pickled requirement.

In the pickle, each `FormTerm` is replaced with the term that an older release would parse from the same text. The data
of the `FormTerm`s is stored under an extra key. Older releases ignore that key; this release restores the terms from
it. A `FormTerm` outside a requirement, as in an explanation, is pickled as a requirement with that one term.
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
# The key under which the pickled state stores the `FormTerm`s. Its value is a dict that maps a term's position, in the
# order in which `_map_terms` visits the terms, to the term's operator and items.
_FORM_TERMS = "form terms"


class _TermsPickledAsRequirement(list[Constraint]):
    """A list of a requirement's terms that is pickled as the whole requirement, and unpickled as its `constraints`."""

    def __init__(self, requirement: Any) -> None:
        super().__init__(requirement.constraints)
        self._requirement = requirement

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        return getattr, (self._requirement, "constraints")


def loadable_by_old_releases(kind: _Class) -> _Class:
    """A class decorator that makes the pickles of `PlacementRequirement` loadable by older releases."""
    state_of, restore = vars(kind)["__getstate__"], vars(kind)["__setstate__"]

    def portable_state(requirement: Any) -> Any:
        saved: dict[int, tuple[str, list[object]]] = {}
        positions = itertools.count()

        def older(term: Any) -> Any:
            position = next(positions)
            if not isinstance(term, FormTerm):
                return term
            items = [(item.text, item.is_widened) if isinstance(item, Unquoted) else item for item in term.items]
            saved[position] = term.sign, list(items)
            return to_legacy_term(term)

        constraints = _map_terms(requirement.constraints, older)
        if not saved:
            return state_of(requirement)
        return {**state_of(kind(constraints)), _FORM_TERMS: saved}

    def restore_form_terms(requirement: Any, state: Any) -> None:
        if _FORM_TERMS in state:
            saved, positions = state[_FORM_TERMS], itertools.count()

            def newer(term: Any) -> Any:
                if (found := saved.get(next(positions))) is None:
                    return term
                sign, items = found
                return FormTerm(term.key, sign, map(_restore_item, items))

            state = state_of(kind(_map_terms(state["constraints"], newer)))
        restore(requirement, state)

    def reduce_lone_term(term: FormTerm) -> tuple[Any, ...]:
        if to_legacy_term(term) is term:
            return term.__reduce__()
        return operator.getitem, (_TermsPickledAsRequirement(kind([term])), 0)

    copyreg.pickle(FormTerm, reduce_lone_term)
    setattr(kind, "__getstate__", portable_state)  # noqa: B010 - type checkers refuse to assign a method
    setattr(kind, "__setstate__", restore_form_terms)  # noqa: B010
    return kind


def _restore_item(saved: Any) -> Any:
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
