"""Keeps the forms of `Pick` from release 0.1 working: `Pick(way=PickWay.STICKY, key=KEY)`, and the text `sticky:KEY`.

Everything here serves only programs written for that release. A sticky pick is now the option `key`, which chooses the
same node. The module keeps its name because stored pickles refer to it.
"""

from __future__ import annotations

import enum
from typing import Any, NamedTuple

from .errors import OptionRefused


class PickWay(enum.StrEnum):
    """The ways to pick a node in release 0.1. `STICKY` needs a key, and has no counterpart in today's `Pick`."""

    BEST = "best"
    TWO_CHOICES = "two_choices"
    SPREAD = "spread"
    STICKY = "sticky"


class StickyPick(NamedTuple):
    """Release 0.1's way to ask that the same key always picks the same node.

    `Options` converts it to its `key` field.
    """

    key: str
    way: PickWay = PickWay.STICKY


class LegacyPickMeta(enum.EnumType):
    """Lets programs written for release 0.1 call `Pick(way=..., key=...)`, although `Pick` is now an enum."""

    def __call__(cls, value: Any = None, *, way: str = PickWay.BEST, key: str = "") -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        if (way == PickWay.STICKY) != bool(key):
            raise OptionRefused("pick", "a key with sticky, and only there", f"{way} {key!r}")
        return StickyPick(key) if key else super().__call__(way if value is None else value)


def parse_sticky_pick(text: object) -> StickyPick | None:
    """Parses the text `sticky:KEY`, which release 0.1 accepted as a pick. Returns None for any other value."""
    way, _, key = text.partition(":") if isinstance(text, str) else ("", "", "")
    return StickyPick(key) if way == PickWay.STICKY and key else None
