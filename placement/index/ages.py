"""The age of the data in a view. Every answer reports it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from ..nodes.node_record import STALE_AFTER_SECONDS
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
    youngest, oldest, timed, unknown = view.derived.get(Ages) or _times(view)
    if not timed:
        return Ages(None, None, 0, unknown)
    stale = 0 if oldest >= now - STALE_AFTER_SECONDS else (timed & ~view.index.fresh(now)).bit_count()
    return Ages(now - youngest if now > youngest else 0.0, now - oldest if now > oldest else 0.0, stale, unknown)


def _times(view: View) -> tuple[float, float, int, int]:
    """Returns the latest and earliest `vitals_at`, the bitset of live nodes with vitals, and how many have none."""
    index = view.index
    timed, blocks = index.present & index.timed, index.by_age.blocks
    latest = _first((block[::-1] for block in reversed(blocks)), timed)
    times = latest, _first(blocks, timed), timed, (index.present & ~timed).bit_count()
    view.remember(Ages, times)
    return times


def _first(blocks: Iterable[Block], slots: int) -> float:
    """Returns the time of the first entry whose slot is in the set; 0 when there is none."""
    return next((entry[0] for block in blocks for entry in block if slots >> entry[-1] & 1), 0.0)
