"""Prints a requirement exactly as release 0.15.0 did. The text goes into the hash of a supervisor's command.

The output must never change, because a supervisor replaces its workers when that hash changes. Do not parse the output:
it may give different terms than the original requirement has.
"""

import copy
import re
from collections.abc import Iterable

from ..values.forms import Form
from ..values.labels import form_of_key
from .compat_terms import to_legacy_term
from .form_terms import FormTerm
from .format import format_term
from .terms import AnyOf, Constraint, Not

# Matches `int(5)`, which release 0.15.0 printed as `5` for a decimal key such as `price`. The pattern also matches
# quoted text, so that an `int(5)` inside quotes is skipped.
_QUOTED_OR_INT = re.compile(r'("(?:\\.|[^"\\])*")|int\((-?[0-9]+)\)')


def digest_text(constraints: Iterable[Constraint]) -> str:
    """Formats the terms exactly as release 0.15.0 did, so that the hash of a supervisor's command stays the same."""
    return ", ".join(map(_format_term_for_legacy_digest, constraints))


def _format_term_for_legacy_digest(term: Constraint) -> str:
    """Formats one term as release 0.15.0 did, without the `MiB` and `int(...)` that later releases print."""
    match term:
        case AnyOf():
            return f"({' | '.join(map(digest_text, term.alternatives))})"
        case Not():
            return "not " + _format_term_for_legacy_digest(term.term)
        case FormTerm():
            text = format_term(to_legacy_term(term))
        case _:
            # Copying the term clears its `has_unit` flag, so that a size is printed without `MiB`, as release 0.15.0
            # did.
            text = format_term(copy.deepcopy(term))
    if form_of_key(term.key) is Form.DECIMAL:
        return _QUOTED_OR_INT.sub(lambda found: found[1] or found[2], text)
    return text
