"""Finds the values that cannot be meant as written, such as a wildcard in quotes or a part of a card's name."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence

from ...values.errors import UnclearRequirement
from ...values.forms import Form
from ...values.labels import NODE_STATES
from ...values.quoting import quote
from ...values.synonyms import native_value
from ..advertised_sizes import GPU_SIZE_KEYS, MIB_PER_GIB, advertised_size, whole_gib
from ..form_terms import (
    ADDRESS,
    PRODUCT_KEYS,
    FormTerm,
    is_part_of_product_name,
    lacks_port,
)
from ..format import lookup_label_or_device_field
from ..terms import (
    Constraint,
    Equals,
    MaxInt,
    MinInt,
    NotEquals,
    exact_values,
    unwrap_negation,
)
from .known_nodes import KnownNodes, LabelValues
from .spellings import is_exclusion, product_hint, with_value_replaced

_ID_DIGITS = 32
# Maps the names of 32-bit architectures that also name a family to the family's 64-bit architecture.
_FAMILIES = {"arm": "arm64", "x86": "amd64"}
# Maps everyday names of a platform to the values of `os` and `arch`. Unlike `macos`, they are not translated, so that
# agents of every release agree on what a requirement matches.
_NICKNAMES = {
    "os": dict.fromkeys(("mac", "macosx", "mac-os", "mac_os", "apple"), "darwin") | {"win": "windows"},
    "arch": {"x86-64": "amd64", "armv8": "arm64", "aarch": "arm64", "riscv": "riscv64", "risc-v": "riscv64"},
}
# The Ints that stand for versions which nobody means, such as 0.13 or 1.24. The parser makes 99 and 199 of `<1` and
# `<2`, and 1, 100 and 101 of lower bounds that ask for any version. CUDA's headers write 12.4 as 12040.
_IMPOSSIBLE_VERSION_INTS = (range(2, 99), range(102, 199), range(10_000, 30_000))


def version_int_error(term: Constraint, *, in_device: bool = False) -> UnclearRequirement | None:
    """Returns an error for a version that a program gave as a plain Int: `min_int("cuda", 13)` holds for CUDA 12.4."""
    key, inside = term.key, unwrap_negation(term)
    label = lookup_label_or_device_field(key, in_device=in_device)
    if label is None or label.form is not Form.HUNDREDS:
        return None
    for number in (inside.bound,) if isinstance(inside, (MinInt, MaxInt)) else exact_values(inside):
        if type(number) is int and any(number in ints for ints in _IMPOSSIBLE_VERSION_INTS):
            return UnclearRequirement(
                f"the Int {number} means version {label.form.format_value(number)} of {key}",
                "give 100 * major + minor, such as 1204 for 12.4 or 809 for 8.9",
            )
    return None


def platform_error(term: Constraint, terms: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error for a platform that no node has, if its name also means one that some have: `arch!=x86`."""
    if term.key not in ("arch", "os"):
        return None
    key, texts = term.key, _compared_texts(term)
    named = {(other.key, native_value(other.key, text)) for other in terms for text in _compared_texts(other)}
    for text in texts:
        meant_key, value = _platform_meant_by(key, text.lower())
        if not value or native_value(key, text) in nodes.values(key) or value not in nodes.values(meant_key):
            continue
        # `arch=arm | arch=arm64` and `arch in (arm, arm64)` show that the user tells them apart.
        if (meant_key, value) in named or (meant_key != key and len(texts) > 1):
            continue
        hint = "write " + with_value_replaced(term, text, value).replace(key, meant_key, 1)
        hint += "; the 32-bit ones are armv7 and i686" if text.lower() in _FAMILIES else ""
        return UnclearRequirement(f"no known node has {key}={text}, but some have {meant_key}={value}", hint)
    return None


def _compared_texts(term: Constraint) -> list[str]:
    inside = unwrap_negation(term)
    return inside.texts if isinstance(inside, FormTerm) else _exact_texts(inside)


def _platform_meant_by(key: str, word: str) -> tuple[str, str]:
    """Returns the key and value that a word after `arch` or `os` may stand for. The value is "" if there is none."""
    if word in _NICKNAMES[key]:
        return key, _NICKNAMES[key][word]
    if key == "arch":
        return key, _FAMILIES.get(word, "")
    return "distro", "" if word == "linux" else word


def exact_gpu_size_error(term: Constraint, _: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error if a size must match exactly, but only a card that is sold as that size comes near it."""
    key = term.key
    for size in exact_values(term) if key in GPU_SIZE_KEYS else ():
        if type(size) is int and size % MIB_PER_GIB == 0 and size not in nodes.values(key):
            rounded = whole_gib if key == "gpu_vram_total_mb" else advertised_size
            smaller = [each for each in nodes.values(key) if type(each) is int and rounded(each) * MIB_PER_GIB == size]
            if smaller:
                sizes = f"{key} {size // MIB_PER_GIB}G..{size // MIB_PER_GIB}G"
                hint = f"write not {sizes}" if is_exclusion(term) else f"write {sizes}"
                return UnclearRequirement(f"no known node has {key}={size}, but some have {max(smaller)}", hint)
    return None


def rounded_gpu_size_error(
    term: Constraint, terms: Sequence[Constraint], nodes: KnownNodes
) -> UnclearRequirement | None:
    """Does the work of `exact_gpu_size_error` for `=141G` and `!=141G`, which become bounds half a GiB either side."""
    key, half = term.key, MIB_PER_GIB // 2
    if key not in GPU_SIZE_KEYS or not isinstance(term, MinInt):
        return None
    for exact, distance in ((Equals, half), (NotEquals, -half - 1)):
        size = term.bound + distance
        if MaxInt(key, size + distance) in terms:
            is_matched = any(type(each) is int and abs(each - size) <= half for each in nodes.values(key))
            return None if is_matched else exact_gpu_size_error(exact(key, size), terms, nodes)
    return None


def exact_text_error(term: Constraint, _: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error for an exact text that no node has, and that looks like a pattern or a part of a value."""
    known = functools.partial(nodes.values, term.key)
    for text in _exact_texts(term):
        written = functools.partial(with_value_replaced, term, text)
        if "*" in text:
            error = _quoted_wildcard_error(term.key, text, known(), written)
        elif term.key in PRODUCT_KEYS:
            error = _partial_name_error(term.key, text, known(), written)
        else:
            error = _node_fact_error(term.key, text, nodes, written)
        if error:
            return error
    return None


def device_model_error(term: Constraint, models: LabelValues) -> UnclearRequirement | None:
    """Does the work of `exact_text_error` for a term about `model` inside the brackets of a device term."""
    for text in _exact_texts(term):

        def written(right: str, wrong: str = text) -> str:
            return f"gpu[{with_value_replaced(term, wrong, right, in_device=True)}]"

        find_error = _quoted_wildcard_error if "*" in text else _partial_name_error
        if error := find_error(term.key, text, models, written):
            return error
    return None


def _exact_texts(term: Constraint) -> list[str]:
    return [value for value in exact_values(term) if isinstance(value, str)]


def _quoted_wildcard_error(
    key: str, text: str, known: LabelValues, written: Callable[[str], str]
) -> UnclearRequirement | None:
    if text in known:
        return None
    hint = f"write {written(f'glob({quote(text)})')}"
    return UnclearRequirement(f"{key}: {quote(text)} is quoted, so * is not a wildcard", hint)


def _partial_name_error(
    key: str, text: str, known: LabelValues, written: Callable[[str], str]
) -> UnclearRequirement | None:
    if text in known:
        return None
    for name in sorted(map(str, known), key=lambda name: (len(name), name)):
        if is_part_of_product_name(text, name):
            problem = f"{key}: {quote(text)} is only a part of the name {quote(name)}"
            return UnclearRequirement(problem, product_hint(written, text, name))
    return None


def _node_fact_error(
    key: str, text: str, nodes: KnownNodes, written: Callable[[str], str]
) -> UnclearRequirement | None:
    """Returns an error for a text that a node's id, state or address can never be."""
    if key == "node.id" and len(text) < _ID_DIGITS and text not in nodes.values(key):
        hint = f"write {written(text + '*')}, or use node.name"
        return UnclearRequirement(f"node.id has {_ID_DIGITS} digits, and all of them are compared", hint)
    if key == "node.state" and text not in NODE_STATES:
        return UnclearRequirement(f"node.state is never {quote(text)}", "the states are " + ", ".join(NODE_STATES))
    if key == ADDRESS and lacks_port(text):
        hint = "write an IP address or a network without quotes, such as 10.0.0.0/16, or use node.name"
        return UnclearRequirement(f"node.address is never {quote(text)}", hint)
    return None
