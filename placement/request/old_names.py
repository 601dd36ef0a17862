"""Keeps the picks of the first release (0.1) working: `Pick(way=PickWay.STICKY, key=KEY)`, and the text `sticky:KEY`.

A sticky pick is now the option `key`, which chooses the same node. `options` accepts the old forms.
"""

from __future__ import annotations

import enum
from typing import Any, NamedTuple

from .errors import OptionRefused


class PickWay(enum.StrEnum):
    """The members of `Pick`, and the one that needs a key."""

    BEST = "best"
    TWO_CHOICES = "two_choices"
    SPREAD = "spread"
    STICKY = "sticky"


class StickyPick(NamedTuple):
    """A pick that `Options` turns into its `key`."""

    key: str
    way: PickWay = PickWay.STICKY


class LegacyPickMeta(enum.EnumType):
    """The metaclass of `Pick`, which was a class with the arguments `way` and `key`."""

    def __call__(cls, value: Any = None, *, way: str = PickWay.BEST, key: str = "") -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        if (way == PickWay.STICKY) != bool(key):
            raise OptionRefused("pick", "a key with sticky, and only there", f"{way} {key!r}")
        return StickyPick(key) if key else super().__call__(way if value is None else value)


def parse_sticky_pick(text: object) -> StickyPick | None:
    """Returns the pick for `sticky:KEY`; None for any other value."""
    way, _, key = text.partition(":") if isinstance(text, str) else ("", "", "")
    return StickyPick(key) if way == PickWay.STICKY and key else None
