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
# Maximum number of labels whose words are cached, and of the changes for which outdated words are kept.
_MAX_KEPT = 4096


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
        if self._terms is None or self._changes >= _MAX_KEPT:
            return ClusterWords()
        return ClusterWords(self._terms | terms_by_word([node]), self._changes + 1)


def terms_by_word(nodes: Iterable[Any]) -> dict[str, str]:
    """Returns the term for each word. `node box`, `rack b` and `tool_x` serve where the word alone may be prose."""
    nodes = list(nodes)
    tables = [record.labels for node in nodes if (record := getattr(node, "capabilities", None)) is not None]
    labels = ((key, value) for key in set[str]().union(*tables) - _UNNAMED for value in {t.get(key) for t in tables})
    terms = {word: term for key, value in labels if value is not None for word, term in _words_of_label(key, value)}
    names = {name.lower(): f"node.name={name}" for node in nodes if isinstance(name := getattr(node, "name", 0), str)}
    return terms | names | {f"node {name}": term for name, term in names.items()}


@functools.lru_cache(_MAX_KEPT, typed=True)
def _words_of_label(key: str, value: object) -> list[tuple[str, str]]:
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
