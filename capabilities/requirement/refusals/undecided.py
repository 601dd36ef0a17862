"""Words the refusals of a term that can be read in two ways, and of a preference that ranks nothing."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from ...values.comparison import holds_versions, label_as_text
from ...values.dates import compares_dates
from ...values.errors import UnclearRequirement
from ...values.forms import Form
from ...values.labels import form_of_key, is_node_key
from ...values.quoting import quote
from ...values.units import PRICE_WORDS, read_amount, unit_and_period_of_key
from ...values.values import CapValue
from ..failing import FailingTerm
from ..faults import BOUND_SIGNS
from ..form_terms import (
    PRODUCT_KEYS,
    FormTerm,
    Unquoted,
)
from ..format import format_term, format_value
from ..requirement import all_terms
from ..terms import (
    Constraint,
    IsTrue,
    unwrap_negation,
)
from .known_nodes import KnownNodes
from .spellings import product_hint, with_value_replaced


def undecided_error(failing: FailingTerm, node_name: str) -> UnclearRequirement:
    """Returns the error for a term that is undecided for this node."""
    cause, hint = explain_undecided(failing)
    label = f"{failing.key}={label_as_text(failing.key, failing.actual or 0)}"
    return UnclearRequirement(f"{failing.text} is unclear for {node_name}, which has {label}: {cause}", hint)


def explain_undecided(failing: FailingTerm) -> tuple[str, str]:
    """Returns why a term is undecided for a node's label, and a hint with spellings that decide it."""
    term, actual = unwrap_negation(failing.constraint), failing.actual
    assert isinstance(term, FormTerm) and actual is not None  # noqa: S101, PT018 - no other term can be undecided
    key, label = term.key, label_as_text(term.key, actual)
    text = next(text for text in term.texts if term.compare_item(Unquoted(text), actual) is None)

    def written(value: str) -> str:
        return with_value_replaced(failing.constraint, text, value)

    if key in PRODUCT_KEYS:
        return "a name must be whole", product_hint(written, text, label)
    items = [item.strip() for item in label.split(",")]
    if term.sign not in BOUND_SIGNS and len(items) > 1:
        label = next((item for item in items if term.compare_item(Unquoted(text), item) is None), label)
    wanted, amount = read_amount(text), read_amount(label)
    leave_out = f"add {key} not in ({format_value(key, actual)}) to leave such nodes out"
    if term.sign in BOUND_SIGNS and not holds_versions(key) and compares_dates(text, label):
        return "they are not both clear dates", f"write both as YYYY-MM-DD, or {leave_out}"
    if wanted is None or amount is None or holds_versions(key):
        return "the label is not one number or version", f"write {key}={quote(label)}, or {leave_out}"
    is_bound = term.sign in BOUND_SIGNS
    other = f"{written('v' + text)} for a version" if is_bound else f"{written(quote(text))} for this text"
    if wanted.is_bare and amount.is_bare:
        return "a number and a version compare differently", f"write {written(f'number({text})')}, or {other}"
    # The label's unit as it can be typed: `$0.45 per hour` gives `usd/hour`.
    unit = label.replace(" per ", "/").partition(amount.digits)[2].replace(" ", "")
    if label[0] in "$\N{EURO SIGN}":
        unit = amount.currency + unit
    if wanted.has_known_unit and amount.has_known_unit and len(wanted.unit) == len(amount.unit) == 1:
        spellings = written(f"{wanted.digits}{wanted.unit}bit"), written(f"{wanted.digits}{wanted.unit}iB")
        return "the units can be bits or bytes", "write {}, or {}".format(*spellings)
    if amount.has_known_unit or wanted.has_known_unit or amount.period or form_of_key(key) is Form.DECIMAL:
        other = leave_out
    example = (wanted if wanted.is_bare else amount).digits + unit
    if term.compare_item(Unquoted(example), actual) is None:
        return "the label's unit is not that of its key", f"correct the label, or {leave_out}"
    return "the units do not convert", f"use the label's unit, as in {written(example)}, or {other}"


def preference_error(constraints: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error if a preference is a bare key that seems meant to rank nodes by a number, or to name a node."""
    if len(constraints) != 1 or not isinstance(constraints[0], IsTrue) or is_node_key(key := constraints[0].key):
        return None
    values = nodes.values(key)
    if not values and key in nodes.values("node.name"):
        return UnclearRequirement(f"{key} is a node and not a label", f"write node.name={key}, or has({key})")
    texts = (label_as_text(key, value) for value in values)
    numbers = {amount.number: text for text in texts if (amount := read_amount(text)) and amount.number}
    # To prefer `cuda` means to prefer a node that has CUDA, in any version.
    if len(numbers) < 2 or holds_versions(key):
        return None
    least, most = (numbers[pick(numbers)].replace(" ", "") for pick in (min, max))
    return UnclearRequirement(
        f"the preference {key} holds for every value but 0, so it does not rank nodes",
        f"add a bound, as in {key}>={most} or {key}<={least}, or write has({key})",
    )


def is_bare_price_bound(term: FormTerm) -> bool:
    """Returns True for a bound on a price that leaves out the currency or the period, such as `price<=2`."""
    if term.sign not in BOUND_SIGNS or unit_and_period_of_key(term.key)[0] not in PRICE_WORDS:
        return False
    amount = read_amount(term.texts[0])
    return amount is not None and not (amount.currency and amount.period)


def bare_price_bounds(constraints: Iterable[Constraint]) -> Iterator[FormTerm]:
    comparisons = map(unwrap_negation, all_terms(constraints))
    return (term for term in comparisons if isinstance(term, FormTerm) and is_bare_price_bound(term))


def mixed_price_error(bound: FormTerm, labels: Iterable[CapValue]) -> UnclearRequirement | None:
    """Returns an error if the labels name several currencies or periods, and the bound does not say which it means."""
    wanted = read_amount(bound.texts[0])
    amounts = {str(label): amount for label in labels if (amount := read_amount(str(label)))}
    for part in ("currency", "period"):
        examples = {getattr(amount, part): text for text, amount in sorted(amounts.items()) if getattr(amount, part)}
        if len(examples) > 1 and not getattr(wanted, part):
            first, second, *_ = examples.values()
            pattern = quote(first.replace(amounts[first].digits, "*", 1))
            return UnclearRequirement(
                f"{format_term(bound)} names no {part}, and the nodes have both {first} and {second}",
                f"add {bound.key}=glob({pattern}) to keep one {part}, or give all nodes the same",
            )
    return None
