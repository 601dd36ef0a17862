"""Prints a requirement as release 0.15.0 did, for the digest of a supervisor's command.

This text must never change, because a supervisor replaces its workers when the digest changes. The text is only hashed;
parsing it may give different terms.
"""

import copy
import re
from collections.abc import Iterable

from ..values.forms import Form
from ..values.labels import form_of_key
from .form_terms import FormTerm
from .format import write_term
from .plain_terms import by_type
from .terms import AnyOf, Constraint, Not

# Matches `int(5)`, which 0.15.0 printed as `5` for a measure. Also matches quoted text, so that nothing inside quotes
# is replaced.
_QUOTED_OR_INT = re.compile(r'("(?:\\.|[^"\\])*")|int\((-?[0-9]+)\)')


def digest_text(constraints: Iterable[Constraint]) -> str:
    return ", ".join(map(_term_text, constraints))


def _term_text(term: Constraint) -> str:
    match term:
        case AnyOf():
            return f"({' | '.join(map(digest_text, term.alternatives))})"
        case Not():
            return "not " + _term_text(term.term)
        case FormTerm():
            text = write_term(by_type(term))
        case _:
            text = write_term(copy.deepcopy(term))  # the copy drops `has_unit`, so a size is printed without `MiB`
    if form_of_key(term.key) is Form.DECIMAL:
        return _QUOTED_OR_INT.sub(lambda found: found[1] or found[2], text)
    return text
