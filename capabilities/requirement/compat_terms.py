"""Converts each `FormTerm` to the term that releases before 0.16 parse from the same text.

Those releases compare a value by its type (Int or Str), whatever its key. The old terms are still used where a result
must stay the same across releases: in the fields `op` and `wanted` that explain a failed term, and in the hash of a
supervisor's command.
"""

import contextlib

from ..values.errors import ValueRefused
from .form_terms import FormTerm
from .terms import Equals, NotEquals, NotOneOf, OneOf, SingleKeyTerm, int_bound_term
from .versions import VERSION_BOUNDS

_EQUALITIES = {"=": Equals, "!=": NotEquals}
_LISTS = {"in": OneOf, "not in": NotOneOf}


def to_legacy_term(term: FormTerm) -> SingleKeyTerm:
    """Converts a term such as `price<0.5` to the object that releases before 0.16 build from the same text.

    Returns `term` unchanged if those releases cannot parse the text.
    """
    values = term.values
    first = values[0]
    if term.sign in _EQUALITIES:
        return _EQUALITIES[term.sign](term.key, first)
    if term.sign in _LISTS:
        return _LISTS[term.sign](term.key, values)
    if not isinstance(first, str):
        return int_bound_term(term.key, term.sign, first)
    # Older releases read any other bound as a version. `-0.5` and `.5` are not valid versions, so they have no old
    # equivalent, and the term is returned unchanged.
    with contextlib.suppress(ValueRefused):
        return VERSION_BOUNDS[term.sign](term.key, first)
    return term
