"""The words by which a description can name a cluster's nodes and labels, such as `box`, `spot` and `eu-west`."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable
from typing import Any

from ...capabilities.values.labels import LABELS
from ...capabilities.values.quoting import quote

# People name few of the detected labels, and many are everyday words, such as `kernel` and `container`.
_UNNAMED = frozenset(key for key in LABELS if not re.fullmatch(r"distro|cloud|gpu_name|tool_\w+_version", key))
_MAX_CHANGES = 4096  # for which outdated words are kept


class ClusterWords:
    """Maps words to terms. A change only adds words, and the outdated ones are dropped when a lookup hits."""

    def __init__(self, terms: dict[str, str] | None = None, changes: int = 0) -> None:
        self._terms, self._changes = terms, changes

    def terms(self, wanted: Iterable[str], nodes: Iterable[object]) -> dict[str, str]:
        """Returns `terms_by_word(nodes)`, or a mapping that has none of the `wanted` words either."""
        if self._terms is None or (self._changes and not self._terms.keys().isdisjoint(wanted)):
            self._terms, self._changes = terms_by_word(nodes), 0
        return self._terms

    def with_node_changed(self, node: object) -> ClusterWords:
        if self._terms is None or self._changes >= _MAX_CHANGES:
            return ClusterWords()
        return ClusterWords(self._terms | terms_by_word([node]), self._changes + 1)


def terms_by_word(nodes: Iterable[Any]) -> dict[str, str]:
    """Returns the term for each word. `node box`, `rack b` and `tool_x` serve where the word alone may be prose."""
    nodes = list(nodes)
    tables = [record.labels for node in nodes if (record := getattr(node, "capabilities", None)) is not None]
    terms: dict[str, str] = {}
    for key in sorted(set[str]().union(*tables) - _UNNAMED):
        terms |= _terms_of_label(key, frozenset([table.get(key) for table in tables]))
    return terms | _terms_of_names(tuple([getattr(node, "name", None) for node in nodes]))


@functools.lru_cache(maxsize=2)
def _terms_of_names(names: tuple[object, ...]) -> dict[str, str]:
    return {f"{lead}{n.lower()}": f"node.name={n}" for n in names if isinstance(n, str) for lead in ("", "node ")}


@functools.lru_cache(maxsize=64)  # the library's callers pass the same nodes again and again
def _terms_of_label(key: str, values: frozenset[object]) -> dict[str, str]:
    return dict(pair for value in values - {None} for pair in _words_of_value(key, value))


def _words_of_value(key: str, value: object) -> list[tuple[str, str]]:
    """Returns the lower-case words for a label, with their terms. A term that ends with `=` lacks its value."""
    if program := re.fullmatch(r"tool_(\w+)_version", key):
        return [(program[1], f"{key}=")]
    if key == "gpu_name":
        return [(name.lower(), f"{key}=*{name}*") for name in re.findall(r"\b(?:[A-Z]*[0-9]{3,}|TITAN)\b", str(value))]
    if isinstance(value, bool):
        return [(word, key) for word in (key.lower(), key.lower().rpartition("_")[2])]
    words = [(key.lower(), f"{key}=")]
    for item in str(value).split(","):
        spellings = (f"{key} {item}", f"{item} {key}", *re.findall("^[a-zA-Z].+", item))
        term = f"{key}={item if re.fullmatch(r'[\w.-]+', item, re.ASCII) else quote(item)}"
        words += ((each.lower(), term) for each in spellings)
    return words
