"""Prints a requirement for the digest of a supervisor's command.

A supervisor replaces its workers when the digest changes. So this output must never change, or an upgrade would restart
them. Do not parse the output: it may not give the same terms.
"""

from collections.abc import Iterable
from typing import Any

from .advertised_sizes import AdvertisedBound
from .form_terms import FormTerm
from .format import format_plain_value, format_term
from .terms import AnyOf, Constraint, Devices, Not, NotOneOf
from .typed_terms import to_typed_term


def digest_text(constraints: Iterable[Constraint]) -> str:
    return ", ".join(_digest_text_of_term(_with_literal_sizes(term)) for term in constraints)


def _with_literal_sizes(term: Any) -> Any:
    """Returns the term with each bound such as `>=24G` by the exact size, and not by the advertised one."""
    match term:
        case AdvertisedBound():
            return term.literal
        case Not():
            return Not(_with_literal_sizes(term.term))
        case AnyOf():
            return AnyOf(map(_with_literal_sizes, terms) for terms in term.alternatives)
        case Devices():
            return Devices(term.kind, term.count, map(_with_literal_sizes, term.where), term.same)
        case _:
            return term


def _digest_text_of_term(term: Constraint) -> str:
    match term:
        case AnyOf():
            return f"({' | '.join(map(digest_text, term.alternatives))})"
        case Not():
            return "not " + _digest_text_of_term(term.term)
        case FormTerm():
            typed = to_typed_term(term)
            needs_label = term.sign == "!=" and isinstance(typed, NotOneOf)
            return f"has({term.key}), " * needs_label + format_term(typed, spell=format_plain_value)
        case _:
            return format_term(term, spell=format_plain_value)
