"""Builds the warning for a group whose copies are spread less evenly than `Spread.max_skew` allows."""

from __future__ import annotations

from collections.abc import Sequence

from ..nodes.domains import Value
from ..request.options import Spread
from .parts import Part


def may_exceed_skew(layout: Sequence[Part], spread: Spread) -> bool:
    """Returns False if the layout certainly respects `max_skew`, and True if a full check is needed.

    The skew is the difference in the number of copies between domains (such as racks). It cannot exceed `max_skew` if
    no domain has more than `max_skew` copies.
    """
    return max(_counts(layout, ()).values(), default=0) > spread.max_skew


def skew_warning(layout: Sequence[Part], capable: Sequence[Part], spread: Spread) -> str:
    """Returns a warning if the layout is more uneven than `max_skew` allows, or else "".

    `capable` is the capacity that each node would have if it were idle and in service.
    """
    within_reach = [part for part in capable if part.copies and part.domains.same == layout[0].domains.same]
    counts = _counts(layout, within_reach)
    fullest = max((part.domains.spread for part in layout), key=counts.__getitem__)
    emptiest = min(counts, key=counts.__getitem__)
    if counts[fullest] - counts[emptiest] <= spread.max_skew:
        return ""
    most, fewest = (f"{counts[each]} in {spread.label}={each and each[1]}" for each in (fullest, emptiest))
    return f"the spread of the copies exceeds the skew of {spread.max_skew}: {most}, and {fewest}"


def _counts(layout: Sequence[Part], others: Sequence[Part]) -> dict[Value | None, int]:
    """Counts the copies for each value of the spread label, including the copies that were placed earlier."""
    counts = {part.domains.spread: part.domains.placed for part in (*layout, *others)}
    for part in layout:
        counts[part.domains.spread] += part.copies
    return counts
