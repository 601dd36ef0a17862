"""Finds an exclusion that leaves out no node because its value has another case, other zeros, or a typing error."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from ...values.errors import UnclearRequirement
from ...values.labels import lookup_label
from ...values.quoting import quote
from ...values.values import Kind
from ..form_terms import (
    FormTerm,
    is_compared_as_written,
)
from ..format import format_plain_value, format_term
from ..patterns import Glob, has_wildcard
from ..terms import (
    Constraint,
    Not,
    NotEquals,
    NotOneOf,
    all_hold,
    exact_values,
)
from .known_nodes import KnownNodes, LabelValues
from .near_misses import near_misses
from .spellings import with_value_replaced

# Maximum number of terms that are remembered for one label, so that a client cannot fill the memory.
_MAX_CACHED_EXCLUSIONS = 64
_WILDCARDS = re.compile(r"([*?]+)")
# Matches the place before a number, with any zeros that pad it. Zeros after a decimal point are no padding.
_PADDING = re.compile(r"(?<![0-9.,])0*(?=[0-9])")


def missed_value_error(term: Constraint, terms: Sequence[Constraint], nodes: KnownNodes) -> UnclearRequirement | None:
    """Returns an error for an exclusion such as `distro!=Ubuntu`, `zone!=ofice` or `gpu_name!=*a100*`."""
    values = nodes.values(term.key)
    if term in values.sound_exclusions:
        return None
    if isinstance(term, Not) and isinstance(term.term, Glob):
        error = _pattern_case_error(term.term, terms, values)
    else:
        error = _missed_word_error(term, values)
    if error is None and len(values.sound_exclusions) < _MAX_CACHED_EXCLUSIONS:
        values.sound_exclusions.add(term)
    return error


def missed_vendor_error(term: Constraint, kind: str, vendors: LabelValues) -> UnclearRequirement | None:
    """Does the work of `missed_value_error` for a term about `vendor` inside the brackets of a device term."""
    for typed in exact_values(term) if isinstance(term, (NotEquals, NotOneOf)) else ():
        if isinstance(typed, str) and (vendor := next(_values_meant_by(typed, vendors), None)):
            meant = with_value_replaced(term, typed, format_plain_value(term.key, vendor), in_device=True)
            return UnclearRequirement(
                f"no known device has vendor={typed}, but some have {vendor}", f"write {kind}[{meant}]"
            )
    return None


def _loose_texts(term: Constraint) -> list[str]:
    """Returns the excluded texts that the user may have typed without quotes. Quotes say that a text is meant as it is.

    After a key that shoal defines, the parser gives the same term with and without quotes.
    """
    if isinstance(term, FormTerm):
        return term.texts
    if isinstance(term, (NotEquals, NotOneOf)) and (label := lookup_label(term.key)) and label.kind is Kind.STR:
        return [value for value in exact_values(term) if isinstance(value, str)]
    return []


def _missed_word_error(term: Constraint, values: LabelValues) -> UnclearRequirement | None:
    key = term.key
    for typed in _loose_texts(term):
        for value in _values_meant_by(typed, values):
            if all_hold([term], {key: value}):
                meant = with_value_replaced(term, typed, _spelling_of(key, value, values))
                # Quotes say nothing after a key that shoal defines, and would skip the labels that are no Strs.
                takes_quotes = isinstance(term, FormTerm) and values.by_type.keys() == {str}
                as_typed = with_value_replaced(term, typed, quote(typed) if takes_quotes else f"glob({quote(typed)})")
                problem = f"no known node has {key}={typed}, but some have {value}"
                return UnclearRequirement(problem, f"write {meant}, or {as_typed}")
    return None


def _spelling_of(key: str, word: str, values: LabelValues) -> str:
    """Quotes a whole Str. A Bool and an item of a list match only without quotes."""
    return quote(word) if word in values or not is_compared_as_written(key, "=", word) else word


def _values_meant_by(typed: str, values: LabelValues) -> Iterator[str]:
    """Yields the values, and items of lists, that `typed` misses by case, zeros or a slip. None if a node has it."""
    if typed in values or typed in values.words:
        return
    if (lower := typed.lower()) in values.lower_text:
        texts = [value for value in values if isinstance(value, str) and lower in value.lower()]
        items = {item.strip() for text in texts for item in (text, *text.split(","))}
        if typed in items:
            return
        yield from sorted(item for item in items if item.lower() == lower)
    yield from _values_with_other_padding(typed, values)
    yield from near_misses(typed, values.words)


def _values_with_other_padding(typed: str, values: LabelValues) -> list[str]:
    """Returns the values that differ from `typed` only by leading zeros or case, as `r1` does from `r01`."""
    pieces = _PADDING.split(typed.lower())
    if len(pieces) == 1:
        return []
    pattern = re.compile("0*".join(map(re.escape, pieces)), re.IGNORECASE)
    if not (typed.isdecimal() or pattern.search(values.lower_text)):  # a quick test that rules out most labels
        return []
    items = {item.strip() for value in values for item in str(value).split(",")}
    return [] if typed in items else sorted(filter(pattern.fullmatch, items))


def _pattern_case_error(glob: Glob, terms: Sequence[Constraint], values: LabelValues) -> UnclearRequirement | None:
    """Returns an error if an excluded pattern matches no value, but would match one in another letter case."""
    key, literal = glob.key, glob.literal.lower()
    if not has_wildcard(glob.pattern) or literal not in values.lower_text:
        return None
    if any(glob.literal in str(value) and glob.fault({key: value}) is None for value in values):
        return None
    lower = Glob(key, glob.pattern.lower())
    texts = sorted(value for value in values if isinstance(value, str) and lower.fault({key: value.lower()}) is None)
    if not texts or any(glob.fault({key: value}) is None for value in values):
        return None
    meant = format_term(_in_case_of(glob, texts[0]))
    # The parser reads `key!=pattern` as two terms, of which one asks for the label.
    meant = meant.replace("=", "!=", 1) if Glob(key, "*") in terms else f"not {meant}"
    problem = f"no known node has {format_term(glob)}, but some have {quote(texts[0])}"
    return UnclearRequirement(problem, f"write {meant}")


def _in_case_of(glob: Glob, text: str) -> Glob:
    """Returns the pattern with its fixed parts spelled as in `text`, so that it matches that text."""
    pieces = _WILDCARDS.split(glob.pattern)
    for at in range(0, len(pieces), 2):
        if found := re.search(re.escape(pieces[at]), text, re.IGNORECASE):
            pieces[at] = found[0]
    respelled = Glob(glob.key, "".join(pieces))
    return respelled if respelled.fault({glob.key: text}) is None else Glob(glob.key, text)
