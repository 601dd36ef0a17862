"""The age of the data in a view. Every answer reports it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from .sorted_blocks import Block
from .view import View


class Ages(NamedTuple):
    """Ages of the vitals in seconds, over all alive and suspect nodes; None when no node has sent any.

    `stale`: number of nodes with vitals that are too old. `unknown`: number of nodes without vitals.
    """

    youngest: float | None
    oldest: float | None
    stale: int
    unknown: int


def ages_of(view: View, now: float) -> Ages:
    """Returns the ages at `now`, a time of the same clock as `NodeRecord.vitals_at`."""
    index = view.index
    timed = index.present & index.timed
    unknown = (index.present & ~timed).bit_count()
    if not timed:
        return Ages(None, None, 0, unknown)
    times = view.derived.get(Ages)
    if times is None:
        blocks = index.by_age.blocks
        times = _first((block[::-1] for block in reversed(blocks)), timed), _first(blocks, timed)
        view.remember(Ages, times)
    youngest, oldest = times
    return Ages(max(0.0, now - youngest), max(0.0, now - oldest), (timed & ~index.fresh(now)).bit_count(), unknown)


def _first(blocks: Iterable[Block], slots: int) -> float:
    """Returns the time of the first entry whose slot is in the set."""
    return next(entry[0] for block in blocks for entry in block if slots >> entry[-1] & 1)
