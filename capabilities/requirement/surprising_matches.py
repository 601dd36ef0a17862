"""Warns about terms that match a node's value differently than users expect.

For example, `nvidia_driver>535` matches 535.104. The meaning of such terms cannot change, because programs rely on it.
"""

from collections.abc import Iterable, Iterator

from ..values.forms import Form
from ..values.labels import form_of_key
from ..values.values import CapValue
from .form_terms import FormTerm, Unquoted, value_range_for_comparison
from .format import format_term
from .misreadings import find_term_differing_from_intent
from .requirement import PlacementRequirement, all_terms
from .terms import Constraint, Equals, MaxInt, MinInt, Not, NotEquals, NotOneOf, OneOf, SingleKeyTerm, unwrap_negation
from .versions import AboveVersion, MinVersion

_SIGNS: dict[type, str] = {MinInt: ">=", MaxInt: "<=", Equals: "=", NotEquals: "!=", OneOf: "in", NotOneOf: "not in"}


def surprising_match_warning(requirement: PlacementRequirement, key: str, known: Iterable[CapValue]) -> str:
    """Returns a warning if a condition on the label `key` matches other nodes than its author probably expects.

    For example, `nvidia_driver>535` matches 535.104. `known` holds the values that the nodes have for the label.
    Returns "" if there is nothing to warn about.
    """
    # Map each easily misunderstood term to the term that the user probably meant.
    on_key = (term for term in all_terms(requirement.constraints) if term.key == key)
    expected = {term: other for term in on_key if (other := _probably_intended_term(term)) is not None}
    if not expected:
        return ""
    texts = {value for value in known if isinstance(value, str)}
    # Do not warn about a term if some node has exactly the version in it. The user then probably wants an exact match.
    if form_of_key(key) is Form.VERSION:
        expected = {term: other for term, other in expected.items() if texts.isdisjoint(_compared_values(term))}

    def holds_as_expected(term: SingleKeyTerm, value: CapValue) -> bool:
        return expected.get(term, term).fault({key: value}) is None

    # Warn about the first value for which the written terms and the intended terms disagree.
    for text in sorted(texts):
        if term := find_term_differing_from_intent(requirement.constraints, key, text, holds_as_expected):
            return _format_warning(term, text, expected[term])
    return ""


def _format_warning(term: SingleKeyTerm, value: str, expected: SingleKeyTerm) -> str:
    """Returns the warning that `term` treats a node's `value` unexpectedly, and that suggests the term `expected`."""
    result = "matches" if term.fault({term.key: value}) is None else "misses"
    said, meant = f"{format_term(term)} {result} {value}", format_term(expected)
    if isinstance(unwrap_negation(term), AboveVersion):
        return f"{said}; write {meant} to compare with the whole series"
    if form_of_key(term.key) is Form.VERSION:
        return f"{said}, because it compares the whole text; write the requirement {meant} for the series"
    return f"{said}, because it compares only Ints; write {meant}, or use min_number, max_number or equals_number"


def _compared_values(term: Constraint) -> Iterator[CapValue]:
    if isinstance(term, (MinInt, MaxInt)):
        yield term.bound
    elif isinstance(term, (Equals, NotEquals)):
        yield term.value
    elif isinstance(term, (OneOf, NotOneOf)):
        yield from term.values


def _probably_intended_term(term: Constraint) -> SingleKeyTerm | None:
    """Returns the term that a user probably meant by this term; None if the term means what users expect."""
    key = term.key
    form = form_of_key(key)
    if form not in (Form.DECIMAL, Form.VERSION):
        return None
    if isinstance(term, Not):
        intended = _probably_intended_term(term.term)
        return None if intended is None else Not(intended)

    # `nvidia_driver>535` matches 535.104, but the user probably meant the next series: `>=536`.
    if (
        isinstance(term, AboveVersion)
        and form is Form.VERSION
        and (series := form.version_range_for_prefix("=", term.version))
    ):
        _, series_end = series
        return MinVersion(key, ".".join(map(str, series_end[0])))

    # The user probably wanted a looser match: 2 should also match the price 2.0, and "535" the version 535.104. An
    # `Unquoted` value is compared that way.
    exact_type = int if form is Form.DECIMAL else str
    sign = _SIGNS.get(type(term), "")
    items = [
        Unquoted(str(value))
        if type(value) is exact_type and value_range_for_comparison(key, sign, str(value))
        else value
        for value in _compared_values(term)
    ]
    if not any(isinstance(item, Unquoted) for item in items):
        return None
    return FormTerm(key, sign, items)
