"""Rewrites a requirement for a node whose release is too old to compare decimal numbers and version prefixes.

Releases before 0.15 lack `number(...)`. Releases before 0.16 lack `FormTerm`, and do not read the units of labels.

The sender evaluates such terms itself, against its copy of the node's labels. That copy may be stale, so each term is
replaced with a test for the value that the sender saw. For example, `price<=0.5` becomes `price="0.45"`, and the node
refuses the request if its price has changed. To avoid needless refusals, a key is left alone if the node can evaluate
all the terms on it.
"""

from collections.abc import Container, Iterable, Sequence

from ..values.decimals import fixed_point_or_none
from ..values.labels import form_of_key
from ..values.values import STR_BYTES
from .faults import Facts
from .form_terms import FormTerm
from .format import format_terms
from .numbers import NumberTerm
from .requirement import PlacementRequirement, all_terms
from .terms import AnyOf, Constraint, Devices, Equals, LacksLabel, unwrap_negation


def pin_to_label_values(
    requirement: PlacementRequirement, labels: Facts, *, knows_numbers: bool = False
) -> PlacementRequirement:
    """Replaces the terms that a node before 0.16 cannot evaluate with tests for the exact values in its `labels`.

    For example, `price<=0.5` becomes `price="0.45"`. The result holds for `labels` exactly if the original does, and
    never holds where the original fails. Set `knows_numbers` for a node of release 0.15, which has `number(...)` but
    reads no units.
    """
    # Find the label keys whose conditions the older node might evaluate wrongly.
    terms = list(all_terms(requirement.constraints))
    if knows_numbers:
        terms = [term for term in terms if not _is_number_term_unaffected_by_units(term, labels)]
    keys_of_new_terms = {term.key for term in terms if isinstance(unwrap_negation(term), (NumberTerm, FormTerm))}
    keys_to_pin: set[str] = set()
    for key in keys_of_new_terms:
        terms_on_key = [term for term in terms if term.key == key]
        if not _compares_only_ints(terms_on_key, labels):
            keys_to_pin.add(key)
    if not keys_to_pin:
        return requirement

    # Replace each condition on those keys with a test for the label's known value. If the known labels already fail a
    # condition, return a requirement that the node is sure to reject.
    rewritten: list[Constraint] = []
    for term in requirement.constraints:
        pinned = _replace_with_exact_value_tests([term], keys_to_pin, labels)
        if pinned is None:
            return PlacementRequirement([_always_failing_term(term, keys_to_pin)])
        rewritten += pinned
    return PlacementRequirement(rewritten)


def _is_number_term_unaffected_by_units(term: Constraint, labels: Facts) -> bool:
    """Returns True for a `number(...)` term that release 0.15 evaluates correctly, although it ignores units."""
    if not isinstance(unwrap_negation(term), NumberTerm):
        return False
    value = labels.get(term.key)
    return form_of_key(term.key).to_fixed_point(term.key, value) == fixed_point_or_none(value)


def _compares_only_ints(terms: Sequence[Constraint], labels: Facts) -> bool:
    """Returns True if these terms compare one non-string label only with whole numbers, as `free_gb>=100` does.

    A node before 0.16 never accepts such terms wrongly, so they need no rewriting. The node then checks them against
    the label's current value.
    """
    if isinstance(labels.get(terms[0].key), str):
        return False
    for term in terms:
        if not isinstance(term, FormTerm) or term.sign == "not in":
            return False
        if any(type(value) is not int for value in term.values):
            return False
        # An older node rejects `price>2, price<3` as a contradiction, because no Int satisfies both terms. So several
        # terms are safe to send only if the label's value satisfies them all.
        if len(terms) > 1 and term.fault(labels) is not None:
            return False
    return True


def _replace_with_exact_value_tests(
    terms: Iterable[Constraint], keys: Container[str], labels: Facts
) -> list[Constraint] | None:
    """Replaces each term on `keys` with a test for the label's known value. Returns None if the terms cannot hold.

    Even the terms that the node could evaluate are replaced. If such a term contradicted the test for the known value,
    the node would reject the requirement as contradictory.
    """
    result: list[Constraint] = []
    for term in terms:
        if isinstance(term, AnyOf):
            alternatives = list(
                filter(None, (_replace_with_exact_value_tests(each, keys, labels) for each in term.alternatives))
            )
            if not alternatives:
                return None
            result.append(AnyOf(alternatives))
        elif isinstance(term, Devices) or term.key not in keys:
            result.append(term)
        elif term.fault(labels) is not None:
            return None
        elif term.key in labels:
            result.append(Equals(term.key, labels[term.key]))
        else:
            result.append(LacksLabel(term.key))
    return result


def _always_failing_term(failing: Constraint, keys: Container[str]) -> Constraint:
    """Returns a term that the node is sure to reject. It contains the text of `failing`, so the refusal shows why.

    The request must still be sent, although it cannot match. It may be a retry for resources that the node has already
    reserved, or it may cancel a place in the node's wait queue.
    """
    key = next(term.key for term in all_terms([failing]) if term.key in keys)
    cause = f"a value with {format_terms([failing])}"
    return Equals(key, cause.encode()[:STR_BYTES].decode(errors="ignore"))
