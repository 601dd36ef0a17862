"""Finds the first term of a requirement that cannot be meant as written, given the nodes' labels."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence

from ...values.errors import UnclearRequirement
from ...values.label_text import BOOL_WORDS
from ...values.labels import LABELS, is_node_key
from ...values.values import Kind
from ..form_terms import FormTerm
from ..requirement import all_terms
from ..terms import (
    Constraint,
    Devices,
    IsFalse,
    IsTrue,
    MaxInt,
    MinInt,
    exact_values,
    unwrap_negation,
)
from . import exclusions, keys, value_types, values
from .known_nodes import KnownNodes
from .spellings import is_exclusion

type _Finder = Callable[[Constraint, Sequence[Constraint], KnownNodes], UnclearRequirement | None]

# Each function gets a term, all terms of the requirement, and the nodes. The first error counts.
_ABSENT_KEY_FINDERS: tuple[_Finder, ...] = (
    keys.measurement_error,
    keys.nvidia_key_error,
    keys.everyday_key_error,
    keys.continued_list_error,
    keys.bare_value_error,
    keys.mistyped_key_error,
)
_EXACT_VALUE_FINDERS: tuple[_Finder, ...] = (
    values.exact_text_error,
    values.exact_gpu_size_error,
    value_types.detected_type_error,
)
# Size of the cache of `_finders_for`. The requirements of one program mostly differ in a single term.
_CACHED_TERMS = 256


def first_mistake(constraints: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    terms = list(all_terms(constraints))
    for term in terms:
        if error := _device_mistake(term, nodes) if isinstance(term, Devices) else _label_mistake(term, terms, nodes):
            return error
    return None


def first_type_mistake(constraints: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error for the first typed value, such as `int(1)` or `"1"`, that misses a user's label by its type."""
    terms = list(all_terms(constraints))
    for term in terms:
        if term.key not in LABELS and isinstance(unwrap_negation(term), value_types.TypedTerm):
            error = value_types.truth_error(term, terms, nodes) or value_types.own_type_error(term, terms, nodes)
            if error:
                return error
    return None


def _label_mistake(term: Constraint, terms: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    key, label = term.key, LABELS.get(term.key)
    if label is not None and label.kind is Kind.INT and isinstance(term, (MinInt, MaxInt)):  # the most common term
        return values.version_int_error(term) or values.rounded_gpu_size_error(term, terms, nodes)
    finders = _finders_for(term)
    # Of the keys that shoal defines, only a bare one can be a mistake: `zone=eu|cloud`.
    if (label is None or isinstance(term, IsTrue)) and not nodes.has_key(key):
        finders = _ABSENT_KEY_FINDERS + finders
    for find in finders:
        if error := find(term, terms, nodes):
            return error
    return None


@functools.lru_cache(_CACHED_TERMS)
def _finders_for(term: Constraint) -> tuple[_Finder, ...]:
    """Returns the functions that can find a mistake in this term's values. For most terms, there are none."""
    inside = unwrap_negation(term)
    finders: list[_Finder] = []
    if values.version_int_error(term):
        finders.append(lambda term, _terms, _nodes: values.version_int_error(term))
    if term.key in ("arch", "os"):
        finders.append(values.platform_error)
    if exact_values(term) or isinstance(inside, (MinInt, MaxInt)):
        finders += _EXACT_VALUE_FINDERS
    is_about_names = term.key == "node.name" or not is_node_key(term.key)
    if is_exclusion(term) and not isinstance(term, IsFalse) and is_about_names:
        finders.append(exclusions.missed_value_error)
    if isinstance(inside, FormTerm) and any(text.lower() in BOOL_WORDS for text in inside.texts):
        finders.append(value_types.truth_error)
    return tuple(finders)


def _device_mistake(devices: Devices, nodes: KnownNodes) -> UnclearRequirement | None:
    for term in all_terms(devices.where):
        if term.key == "model":
            error = values.device_model_error(term, nodes.device_values(devices.kind, "model"))
        elif term.key == "vendor":
            error = exclusions.missed_vendor_error(term, devices.kind, nodes.device_values(devices.kind, "vendor"))
        else:
            error = values.version_int_error(term, in_device=True)
        if error:
            return error
    return None
