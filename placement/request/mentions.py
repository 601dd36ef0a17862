"""Finds phrases in a task's description that may name a label (`in rack a`, `price<=2`) or a node (`not on box`).

Only the cluster shows that `rack a` is a condition and `rack server` is prose, so each phrase is looked up there.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Collection, Iterator
from typing import NamedTuple, Protocol

from ...capabilities.language.parser import parse_requirement
from ...capabilities.values.comparison import holds_versions
from ...capabilities.values.errors import CapabilityError
from ...capabilities.values.labels import LABELS, lookup_label, tool_label
from ...capabilities.values.quoting import quote
from ...capabilities.values.values import CapValue
from .conditions import MACHINE, PHRASE_END, term_condition
from .numerals import numerals_to_digits
from .task import Reading, UnappliedCondition

# Maximum number of descriptions whose phrases are cached. Programs tend to repeat a few descriptions.
_MAX_CACHED = 256

# Matches a word that may contain dots, slashes and hyphens: `rack`, `gpu-box.lan`.
_WORD = r"\w(?:[\w./-]*\w)?"
# Captures two adjacent words, and any preposition before them: `in rack a`, `zone: eu-1`, `in the eu zone`. The
# lookahead lets pairs overlap.
_PAIR = rf"(?<![\w./:=-])(?=((in |at |on )?(?:the )?({_WORD}):? ({_WORD})))"
# Captures a word that may be a node or a true label: `on box`, `on node a`, `on a spot node`, `with an ssd`, `on
# the old laptop`.
_PLACE = (
    rf"(?<!\S)(?:on (?:node|host|machine) ({_WORD})|on (?!(?:an?|the|my|our|gpus?)(?![\w-]))({_WORD})"
    rf"|(?:on|in|with|needs?) (?:an? |the |my |our )?({_WORD})(?: {MACHINE}\b|{PHRASE_END})"
    rf"|on (?:the|my|our) [a-z]+ ({_WORD}){PHRASE_END})"
)
# Captures the word that a negated clause rules out: `except box`, `don't use the laptop`, `no spot nodes`.
_RULED_OUT = (
    r"(?:\b(?:on|use|not?|without|except|excluding|avoid|but|than|off?|away from) (?:an? |the |my |our |any )?"
    rf"(?:node |host )?|non-)(?=({_WORD})(?: {MACHINE}\b|{PHRASE_END}))"
)
# Captures a program, its version and a sign that later ones will do: `needs python 3.12`, `with torch 2.1+`. The GPU's
# software is left to `conditions`.
_VERSION = (
    r"\b(?:needs?|requires?|with|using|on) (?!cuda|cudnn|rocm|driver)([a-z]+) ?v?([0-9]+(?:\.[0-9]+)+)"
    r"(\+| or (?:newer|later|higher))?(?![\w.-]*\w)"
)
# Captures the word for the bound, the currency and the number of an hourly price: `under $1 an hour`, `at most €0.5/h`.
_HOURLY_PRICE = r"\b(under|below|(?:less|cheaper) than|at most|up to) ([$€])([0-9.]+)(?: an | per | ?/ ?)h(?:our|r)?\b"
# Labels whose values name a place, so that the value alone is a condition: `in eu-west`.
_PLACE_LABELS = ("zone", "region", "site")


class ClusterWords(Protocol):
    """The labels and node names of a cluster."""

    def label_values(self, key: str) -> Collection[CapValue]:
        """Returns the values that nodes have for the label."""
        ...

    def node_name(self, word: str) -> str:
        """Returns the name of the node that is called `word` in lower case, or ""."""
        ...


def mentioned_conditions(reading: Reading, cluster: ClusterWords) -> Iterator[UnappliedCondition]:
    """Yields the conditions in a description that name a label or a node of the cluster."""
    terms = [term for term in reading.terms if _is_about_nodes(term, cluster)]
    yield from (term_condition(term, term) for term in terms)

    def outside_terms(text: str, single_word: str) -> Iterator[tuple[str, str, CapValue | None]]:
        """Leaves out the first words of a term, such as `rack in` or `slots 4`, which look like a label and a value."""
        for words, key, value in _mentions(text, single_word, cluster):
            if not any(f"{key} {value}" in term.lower() for term in terms):
                yield words, key, value

    for words, key, value in outside_terms(reading.rest, _PLACE):
        yield term_condition(words, key if value is None else f"{key}={_spelled(value)}")
    yield from _versions_and_prices(reading.rest, cluster)
    for clause in reading.negated:
        for _, key, value in outside_terms(numerals_to_digits(clause), _RULED_OUT):
            condition = term_condition(clause, f"!{key}" if value is None else f"{key}!={_spelled(value)}")
            yield condition._replace(keyword="avoid", value=str(value)) if key == "node.name" else condition


def _versions_and_prices(text: str, cluster: ClusterWords) -> Iterator[UnappliedCondition]:
    """Yields the conditions on a program's version or on the price, if some node has a label for that."""
    for found in re.finditer(_VERSION, text) if "." in text else ():
        program, version, or_later = found.groups()
        keys = (key for key in (program, f"{tool_label(program)}_version") if holds_versions(key))
        if key := next(filter(cluster.label_values, keys), None):
            yield term_condition(found[0], f"{key}{'>=' if or_later else '='}{version}")
    for found in re.finditer(_HOURLY_PRICE, text) if "$" in text or "€" in text else ():
        bound, currency, number = found.groups()
        if cluster.label_values("price"):
            sign = "<=" if bound in ("at most", "up to") else "<"
            yield term_condition(found[0], f"price{sign}{number}{'usd' if currency == '$' else 'eur'}/h")


def _spelled(value: CapValue) -> str:
    """Returns a label's value as a requirement spells it."""
    text = str(value).lower() if isinstance(value, bool) else str(value)
    return text if re.fullmatch(r"[\w.-]+", text, re.ASCII) else quote(text)


def _is_about_nodes(term: str, cluster: ClusterWords) -> bool:
    """Returns True if a term such as `price<=2` tests nodes, unlike `length>=150` in a cluster without that label."""
    try:
        requirement = parse_requirement(term)
    except CapabilityError:
        # An invalid term counts if it has a GPU's brackets, or if an operator follows a label: `rack=>a`.
        keys = re.findall(r"(?<![^\s!(|])[\w./-]+(?= ?[<>=!]| (?:not ?)?in\b| v?[0-9])", term)
        return re.search(r"\bgpu\[", term) is not None or any(map(cluster.label_values, keys))
    has_own_syntax = re.search(r"\b(?:has|lacks)\(|\w\[", term) is not None
    has_label = any(key in LABELS or cluster.label_values(key) for key in requirement.label_keys)
    return has_own_syntax or has_label or bool(requirement.node_keys)


class _WordPair(NamedTuple):
    phrase: str
    first: str
    second: str
    follows_preposition: bool
    ends_phrase: bool


@functools.lru_cache(_MAX_CACHED)
def _phrases(text: str, single_word: str) -> tuple[list[_WordPair], list[tuple[str, str]]]:
    """Returns the text's pairs of words, and the matches of the pattern `single_word` as (phrase, word)."""
    pairs = [
        _WordPair(found[1], found[3], found[4], bool(found[2]), bool(re.match(PHRASE_END, text[found.end(1) :])))
        for found in re.finditer(_PAIR, text)
    ]
    return pairs, [(found[0], found[found.lastindex or 0]) for found in re.finditer(single_word, text)]


def _mentions(text: str, single_word: str, cluster: ClusterWords) -> Iterator[tuple[str, str, CapValue | None]]:
    """Finds the phrases of a task's description that refer to the cluster's nodes or labels, such as `in rack b`.

    Yields (phrase, label key, value). The value is None for a boolean label. `single_word` is the pattern that captures
    a word in a position where it may name a node or a label.
    """
    pairs, words = _phrases(text, single_word)
    # Two words: a label and its value (`rack b`), or after a preposition also the reverse.
    for phrase, first, second, follows_preposition, ends_phrase in pairs:
        # A custom label after a preposition (`in rack z`) counts even if no node has that value. Built-in labels do
        # not, because they are too often ordinary words: `in kernel space`.
        is_place = follows_preposition and ends_phrase and lookup_label(first) is None
        if (value := _label_value(cluster, first, second)) is not None:
            yield phrase, first, value
        elif follows_preposition and (value := _label_value(cluster, second, first)) is not None:
            yield phrase, second, value
        elif is_place and any(value is not True for value in cluster.label_values(first)):
            yield phrase, first, second
    # One word: a node's name, a custom boolean label, or the value of a location label such as `zone`.
    for phrase, word in words:
        if name := cluster.node_name(word):
            yield phrase, "node.name", name
        elif any(value is True for value in cluster.label_values(word)) and lookup_label(word) is None:
            yield phrase, word, None
        for key in _PLACE_LABELS:
            if len(word) > 1 and (value := _label_value(cluster, key, word)) is not None:
                yield phrase, key, value


def _label_value(cluster: ClusterWords, key: str, word: str) -> CapValue | None:
    """Returns the value of the label `key` that `word` spells in lower case, if some node has it."""
    spellings = ((value, str(value).lower()) for value in cluster.label_values(key))
    return next((value for value, text in spellings if word in (text, numerals_to_digits(text))), None)
