"""Finds the mistakes in a key that no node has, such as `gpus>=2`, `!arm64` or `!sopt`.

The caller has made sure that no node has the key of the term.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Sequence

from ...values.amounts import bytes_per_unit
from ...values.comparison import holds_versions
from ...values.devices import model_matches_name
from ...values.errors import UnclearRequirement, closest_match
from ...values.forms import Form
from ...values.label_text import TRUTH_WORDS
from ...values.labels import ENGINES, LABELS, VITALS, is_node_key, lookup_label, tool_label
from ...values.quoting import quote
from ...values.synonyms import KUBERNETES, NVIDIA_PREFIX, native_value, translate_foreign_label_key
from ...values.units import read_amount
from ...values.values import Kind
from ..faults import BOUND_SIGNS, LIST_SIGNS
from ..form_terms import (
    FormTerm,
)
from ..format import format_term, format_value, needs_size_unit
from ..terms import (
    Constraint,
    Equals,
    HasLabel,
    IsFalse,
    IsTrue,
    LacksLabel,
    NotEquals,
    all_hold,
    exact_values,
    unwrap_negation,
)
from .known_nodes import KnownNodes
from .near_misses import may_be_mistyped, near_misses
from .spellings import is_exclusion, with_value_replaced

_NAME = "node.name"
# The keys for which people write `gpu` or `gpu_model`, also before the name of a model.
_GPU_KEYS = frozenset(("gpu_count", "gpu_models"))
# Captures what a key measures and its unit of size: `ram_gb`.
_SIZE_KEY = re.compile(r"(.+)_([mgt]i?b)", re.IGNORECASE)
# The forms of shoal's keys, of which people write only the middle: `ram`, `ssd`, `avx512`, `compute_capability`.
_KEY_FORMS = ("{}_mb", "{}_count", "gpu_{}", "cpu_feature_{}", "disk_{}_count")
# The least similarity at which a key is taken for a typing error. It allows one wrong letter in ten.
_TYPO_SIMILARITY = 0.9
# Maps the beginnings of NVIDIA's Kubernetes labels, without their prefix, to terms with shoal's own labels.
_TERM_BY_NVIDIA_KEY = {
    "gpu.product": "gpu[model=Tesla-T4] or gpu[model=*A100*]",
    "gpu.compute": "gpu_compute_capability>=8.0",
    "gpu.family": "gpu_compute_capability>=8.0",
    "cuda.driver": "nvidia_driver>=550",
    "cuda.runtime": "cuda>=12.4",
    "mig": "gpu_mig",
    "": "gpu_nvidia; shoal show lists a node's labels",
}


def measurement_error(term: Constraint, *_: object) -> UnclearRequirement | None:
    if term.key not in VITALS and term.key not in ENGINES:
        return None
    return UnclearRequirement(
        f"{term.key} is a changing measurement and not a label, so a requirement cannot test it",
        "ask for free resources, as with --memory or --gpu-memory, or set a label of your own",
    )


def nvidia_key_error(term: Constraint, *_: object) -> UnclearRequirement | None:
    """Returns an error for one of NVIDIA's Kubernetes labels whose values are not those of a shoal label."""
    key = term.key
    if not key.startswith(NVIDIA_PREFIX):
        return None
    name = key.removeprefix(NVIDIA_PREFIX)
    example = next(text for start, text in _TERM_BY_NVIDIA_KEY.items() if name.startswith(start))
    if key in KUBERNETES or name == "gpu":
        example = format_term(term).replace(key, KUBERNETES.get(key, "gpu_count"))
    return UnclearRequirement(f"no known node has {key}", f"write a requirement such as {example}")


def everyday_key_error(term: Constraint, _: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error for an everyday name of one of shoal's own keys, such as `gpus` or `docker`."""
    key = term.key
    if _similar_keys(key) and (meant := _with_similar_key(term, nodes)):
        return UnclearRequirement(f"no known node has {key}", f"write {meant}, or first set the label {key}")
    return None


def continued_list_error(term: Constraint, terms: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error for a bare word that is meant as a further value of an earlier term, as in `zone=eu|us`."""
    key = term.key
    if not isinstance(term, IsTrue) or not (lists := list(filter(_names_values, terms[: terms.index(term)]))):
        return None
    listing = unwrap_negation(lists[-1])
    if key not in nodes.values(listing.key):
        return None
    first = listing.texts[0] if isinstance(listing, FormTerm) else exact_values(listing)[0]
    sign = LIST_SIGNS[is_exclusion(listing)]
    return UnclearRequirement(
        f"{key} is read as a label, and not as a value of {listing.key}",
        f"write {listing.key} {sign} ({first}, {key}), or repeat the key: {listing.key}={key}",
    )


def _names_values(term: Constraint) -> bool:
    return bool(exact_values(term)) or (isinstance(term, FormTerm) and term.sign not in BOUND_SIGNS)


def bare_value_error(term: Constraint, _: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error for a value that stands without its key, as in `!arm64`."""
    key = term.key
    if key in LABELS or not isinstance(term, (IsTrue, IsFalse)):
        return None
    if (meant := _term_for_value(key, nodes)) is None:
        return None
    hint = f"{meant}, or has" if isinstance(term, IsTrue) else f"{meant.replace('=', '!=', 1)}, or lacks"
    return UnclearRequirement(f"{key} is a value and not a label", f"write {hint}({key})")


def mistyped_key_error(term: Constraint, terms: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error for an exclusion with a typing error in its key, as in `!sopt` or `zoen!=office`."""
    key = term.key
    if not is_exclusion(term) or is_node_key(key):
        return None
    if HasLabel(key) in terms or LacksLabel(key) in terms:  # the user knows that the label may be missing
        return None
    if (meant := _exclusion_with_near_key(term, nodes)) is None:
        return None
    text = format_term(term)
    if isinstance(term, IsFalse):
        as_typed = f"lacks({key})"
    else:
        as_typed = f"(lacks({key}) | {text})" if all_hold([term], {}) else f"has({key}), {text}"
    return UnclearRequirement(f"no known node has {key}", f"write {meant}, or {as_typed}")


def _exclusion_with_near_key(term: Constraint, nodes: KnownNodes) -> str | None:
    """Rewrites an exclusion with the key, or the value, of which its key is a near miss. None if there is none."""
    key = term.key
    near = near_misses(key, nodes.words()) if may_be_mistyped(key) else []
    if (own := _mistyped_key(key)) and any(nodes.values(own)):
        near.insert(0, own)
    for word in near:
        if nodes.has_key(word):
            return re.sub(rf"^(!|not )?{re.escape(key)}", rf"\g<1>{word}", format_term(term))
        if isinstance(term, IsFalse) and (holder := nodes.key_with_value(word)):
            return f"{holder} not in ({format_value(holder, word)})"
    return None


def _term_for_value(word: str, nodes: KnownNodes) -> str | None:
    """Returns the term that a bare value stands for, as `arm64` does for `arch=arm64`. Returns None for other words."""
    if lookup_label(word) is not None or _similar_keys(word):
        return None
    for value in dict.fromkeys((word, native_value("arch", word), native_value("os", word))):
        if key := nodes.key_with_value(value):
            return f"{key}={value}"
    model = None if word.isalpha() else _gpu_model_named(word, nodes)
    return model and f"gpu[model={quote(model)}]"


@functools.lru_cache(256)
def _mistyped_key(key: str) -> str | None:
    """Returns the key of shoal's own that has the same first word, and differs only by a slip: `gpu_nvida`."""
    group = [name for name in LABELS if name.startswith(key.partition("_")[0] + "_")]
    return closest_match(key, group, _TYPO_SIMILARITY) if group and lookup_label(key) is None else None


@functools.lru_cache(256)
def _similar_keys(key: str) -> tuple[str, ...]:
    """Returns shoal's own keys for which people write `key`, as they write `gpus`, `ram`, `docker` or `name`."""
    if lookup_label(key) is not None:
        return ()
    word = key.lower()
    if size := _SIZE_KEY.fullmatch(word):
        names = (size[1] + "_mb", translate_foreign_label_key(size[1]) or "")
        return tuple(name for name in names if name in LABELS and name.endswith("_mb"))
    names = [word, translate_foreign_label_key(word), tool_label(word), tool_label(word) + "_version"]
    names += (form.format(word) for form in _KEY_FORMS)
    if "_" in word:  # it may be cut short, as `gpu_mem` is
        longer = [name for name in LABELS if name.startswith(word)]
        names += (*longer, *map(translate_foreign_label_key, longer))
    return tuple(name for name in names if name and (name in LABELS or name == _NAME))


def _with_similar_key(term: Constraint, nodes: KnownNodes) -> str | None:
    """Rewrites a term such as `gpus>=2` or `!docker` with shoal's own key. Returns None if no such key suits its value.

    The key may also be a label that a node has yet to get, as in `disk=ssd`, or in `gpu=true` before any GPU joins.
    """
    inside = unwrap_negation(term)
    keys = _similar_keys(term.key)
    if isinstance(term, (IsTrue, IsFalse)) or (isinstance(term, FormTerm) and term.texts[0].lower() in TRUTH_WORDS):
        negation = "" if term.fault({term.key: True}) is None else "!"
        countable = (key for key in keys if key != _NAME and LABELS[key].kind is not Kind.STR)
        return next((negation + key for key in countable if any(nodes.values(key))), None)
    if isinstance(inside, (Equals, NotEquals)):
        text, sign = str(exact_values(inside)[0]), "=" if isinstance(inside, Equals) else "!="
    elif isinstance(inside, FormTerm):
        text, sign = inside.texts[0], inside.sign
    else:
        return None
    if sign in ("=", "!=") and not _GPU_KEYS.isdisjoint(keys) and (model := _gpu_model_named(text, nodes)):
        return f"gpu[model{sign}{quote(model)}]"
    key = next((key for key in keys if _could_be_value_of(key, text, nodes)), None)
    if key is None:
        return None
    # People leave out the unit of a size in GB, but not that of one in MiB.
    is_in_gb = text.isdecimal() and needs_size_unit(LABELS.get(key), int(text))
    unit = "GB" if is_in_gb else ""
    if (size := _SIZE_KEY.fullmatch(term.key)) and text[-1].isdigit():
        unit = size[2].upper().replace("I", "i").replace("MB", "MiB")
    written = with_value_replaced(term, text, text + unit) if unit else format_term(term)
    return re.sub(rf"(?<!\S){re.escape(term.key)}\b", key, written, count=1)


def _gpu_model_named(name: str, nodes: KnownNodes) -> str | None:
    return next(
        (model for model in sorted(map(str, nodes.device_values("gpu", "model"))) if model_matches_name(model, name)),
        None,
    )


def _could_be_value_of(key: str, text: str, nodes: KnownNodes) -> bool:
    """Returns True if `text` is a value of the kind that the nodes have for one of shoal's own keys."""
    if key == _NAME:
        return True
    label, amount = LABELS[key], read_amount(text)
    if label.form is Form.MEBIBYTES and amount is not None and amount.unit:
        return bool(bytes_per_unit(amount.unit))
    if label.kind is Kind.INT or holds_versions(key):
        return text[:1].isdigit() and any(nodes.values(key))
    return text in nodes.values(key)
