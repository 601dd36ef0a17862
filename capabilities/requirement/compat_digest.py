"""Prints a requirement exactly as release 0.15.0 did, for use in a hash.

A supervisor hashes its command, including the requirement, and replaces its workers when the hash changes. So this
output must never change, or an upgrade would restart them. Do not parse the output: it may not give the same terms.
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
    """Returns the text that release 0.15.0 printed for one term, so that hashes of the text survive an upgrade.

    Later releases print `ram_mb>=128MiB` and `price=int(5)` where 0.15.0 printed `ram_mb>=128` and `price=5`.
    """
    match term:
        case AnyOf():
            return f"({' | '.join(map(digest_text, term.alternatives))})"
        case Not():
            return "not " + _format_term_for_legacy_digest(term.term)
        case FormTerm():
            text = format_term(to_legacy_term(term))
        case _:
            # A copy of a term forgets that the user typed a unit, so it is printed without `MiB`.
            text = format_term(copy.deepcopy(term))
    # Replace `int(5)` with `5`, except inside quotes.
    if form_of_key(term.key) is Form.DECIMAL:
        return _QUOTED_OR_INT.sub(lambda found: found[1] or found[2], text)
    return text
