"""What the refusals need to know about the nodes."""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Collection, Iterable, Iterator
from typing import Protocol

from ...values.values import CapValue


class LabelValues(Collection[CapValue]):
    """The distinct values of one label. Unlike a set, it keeps `True` and `1` apart."""

    def __init__(self, values: Iterable[CapValue]) -> None:
        self.by_type: dict[type, set[CapValue]] = {}
        self.sound_exclusions: set[object] = set()
        """A cache of the terms that are known to miss none of these values by a slip."""
        for value in values:
            if (kind := type(value)) in self.by_type:
                self.by_type[kind].add(value)
            else:
                self.by_type[kind] = {value}

    def __contains__(self, value: object) -> bool:
        return value in self.by_type.get(type(value), ())

    def __iter__(self) -> Iterator[CapValue]:
        return itertools.chain.from_iterable(self.by_type.values())

    def __len__(self) -> int:
        return sum(map(len, self.by_type.values()))

    def __bool__(self) -> bool:
        return bool(self.by_type)

    @functools.cached_property
    def lower_text(self) -> str:
        """All Strs in lower case, one on each line. A search in it quickly rules out that any has some part."""
        return "\n".join(map(str, self.by_type.get(str, ()))).lower()

    @functools.cached_property
    def words(self) -> frozenset[str]:
        """The values without digits as users write them, and such items of a list like `web,db`."""
        items = ",".join(map(str, self.by_type.get(str, ()))).split(",")
        truths = (str(value).lower() for value in self.by_type.get(bool, ()))
        return frozenset((*map(str.strip, itertools.filterfalse(has_digit, items)), *truths))


class KnownNodes(Protocol):
    """The labels and devices of all nodes. A node's name and id count as its labels `node.name` and `node.id`."""

    def has_key(self, key: str) -> bool: ...

    def values(self, key: str) -> LabelValues: ...

    def device_values(self, kind: str, field: str) -> LabelValues: ...

    def key_with_value(self, text: str) -> str | None:
        """Returns a key for which some node has this text as its value, or None."""
        ...

    def words(self) -> Iterable[str]:
        """Returns the keys, names and Str values that have no digits."""
        ...


has_digit = re.compile(r"[0-9]").search
