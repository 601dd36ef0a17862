"""Finds a term that misses a label only because of its type, as `spot!=1` misses true, and `tier="1"` the Int 1."""

from __future__ import annotations

from collections.abc import Sequence

from ...values.amounts import coerce_label_value
from ...values.comparison import compare, holds_versions, label_as_text
from ...values.errors import UnclearRequirement, ValueRefused
from ...values.label_text import BOOL_WORDS, TRUTH_WORDS
from ...values.labels import LABELS, lookup_label
from ...values.values import CapValue, Kind, kind_of
from ..faults import BOUND_SIGNS
from ..form_terms import (
    FormTerm,
    Item,
    Unquoted,
    is_compared_as_written,
)
from ..format import format_plain_value, format_term
from ..terms import (
    Constraint,
    Equals,
    MaxInt,
    MinInt,
    NotEquals,
    NotOneOf,
    OneOf,
    exact_values,
    unwrap_negation,
)
from .known_nodes import KnownNodes, LabelValues
from .spellings import Comparison

TypedTerm = Equals | NotEquals | OneOf | NotOneOf | MinInt | MaxInt

_BUILDER_METHODS = {">=": "min_number", "<=": "max_number", "=": "equals_number", "!=": "not_equals_number"}
# Maps each way to write a truth value to the labels that mean the same, but do not compare as equal to it.
_UNEQUAL_SYNONYMS: dict[str, tuple[CapValue, ...]] = {
    "1": (True, "true", "yes", "on"),
    "0": (False, "false", "no", "off"),
    **{word: (int(truth), str(int(truth))) for word, truth in TRUTH_WORDS.items()},
}


def truth_error(term: Constraint, terms: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error if a term has 1 or 0 where a node has true or false, or the other way round."""
    key = term.key
    if lookup_label(key) is not None or not _holds_only_truths(values := nodes.values(key)):
        return None
    if (comparison := Comparison.of(term)) is None or comparison.sign in BOUND_SIGNS:
        return None
    for item in comparison.items:
        typed = item.text if isinstance(item, Unquoted) else label_as_text(key, item)
        for label in _UNEQUAL_SYNONYMS.get(typed.lower(), ()):
            if label in values:
                meant = label_as_text(key, label)
                if not any(_names(other, key, meant) for other in terms):
                    keeps_item = any(compare(key, "=", typed, label_as_text(key, value)) for value in values)
                    items = [*(each for each in comparison.items if keeps_item or each is not item), Unquoted(meant)]
                    problem = f"{key}={typed} does not match the nodes that have {key}={meant}"
                    return UnclearRequirement(problem, f"write {comparison.text_with(items)}")
    return None


def _holds_only_truths(values: LabelValues) -> bool:
    """Returns False for labels such as `0`, `2` and `off`, which are three settings and no truth values."""
    return all(str(value).lower() in BOOL_WORDS for value in values)


def _names(term: Constraint, key: str, label: str) -> bool:
    """Returns True if one of the term's values for this key equals the label, as written."""
    if term.key != key or (comparison := Comparison.of(term)) is None:
        return False
    texts = (item.text if isinstance(item, Unquoted) else label_as_text(key, item) for item in comparison.items)
    return any(compare(key, "=", text, label) for text in texts)


def detected_type_error(term: Constraint, _: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error if a term gives one of shoal's own labels a value of another type, as `gpu_nvidia=1` does."""
    key, label = term.key, LABELS.get(term.key)
    if label is None or isinstance(unwrap_negation(term), FormTerm):
        return None
    given = exact_values(term) or (0,)  # a bound is an Int
    if label.kind in map(kind_of, given) or (comparison := Comparison.of(term)) is None:
        return None
    known = nodes.values(key)
    if not known or any(kind_of(each) is not label.kind for each in known):
        return None
    value = comparison.items[0]
    assert not isinstance(value, Unquoted)  # noqa: S101 - only a `FormTerm` has those
    problem = (
        f"{key} has type {label.kind.value}, so it is never the {kind_of(value).value} {format_plain_value(key, value)}"
    )
    if converted := _in_type_of_label(comparison, label.kind):
        return UnclearRequirement(problem, f"write {comparison.text_with(converted)}")
    if isinstance(term, NotOneOf):
        return UnclearRequirement(
            problem, f"give a value of that type, as in {comparison.text_with([min(known, key=str)])}"
        )
    return None


def _in_type_of_label(comparison: Comparison, kind: Kind) -> list[Item] | None:
    """Converts the values as a label's would be: `"8"` to 8, and 1 to true. Returns None if one has no such meaning."""
    key, texts = comparison.key, list(map(str, comparison.items))
    if comparison.sign in BOUND_SIGNS:
        return [Unquoted(texts[0])] if is_compared_as_written(key, comparison.sign, texts[0]) else None
    try:
        values = [coerce_label_value(key, text, key) for text in texts]
    except ValueRefused:
        return None
    return list(values) if all(kind_of(value) is kind for value in values) else None


def own_type_error(term: Constraint, terms: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error if a term judges a user's label by its type, as an Int bound does with the price 0.35."""
    key, inside = term.key, unwrap_negation(term)
    if not isinstance(inside, TypedTerm) or lookup_label(key) is not None:
        return None
    given = (inside.bound,) if isinstance(inside, (MinInt, MaxInt)) else exact_values(inside)
    values, types = nodes.values(key), set(map(type, given))
    if types.issuperset(values.by_type) or (comparison := Comparison.of(term)) is None:
        return None
    # A requirement that has other kinds of term for the key, as a selector's `rack>4` has, tells the types apart.
    if any(other.key == key and not isinstance(other, (type(term), MinInt, MaxInt)) for other in terms):
        return None
    # A value that some node has with this very type is meant so, and only `!=` skips other values unasked.
    texts = [label_as_text(key, value) for value in given]
    is_exact = comparison.sign not in (*BOUND_SIGNS, "!=") and all(value in values for value in given)
    if is_exact or not all(is_compared_as_written(key, comparison.sign, text) for text in texts):
        return None
    written = FormTerm(key, comparison.sign, map(Unquoted, texts))
    others = (value for kind, group in values.by_type.items() if kind not in types for value in group)
    missed = [it for it in others if (written.fault({key: it}) is None) is not (inside.fault({key: it}) is None)]
    if not missed:
        return None
    label = min(missed, key=str)
    problem = (
        f"{format_term(term)} compares by type, and a node has the {kind_of(label).value} {label_as_text(key, label)}"
    )
    return UnclearRequirement(problem, f"write {comparison.text_with(written.items)}{_builder_hint(comparison, label)}")


def _builder_hint(comparison: Comparison, label: CapValue) -> str:
    method = _BUILDER_METHODS.get(comparison.sign)
    if method and type(label) is str and type(comparison.items[0]) is int and not holds_versions(comparison.key):
        return f"; in the builder, use {method}"
    return "; in the builder, give the value in the label's type"
