"""Builds the warning for a group whose claims are spread less evenly than `Spread.max_skew` allows."""

from __future__ import annotations

from collections.abc import Sequence

from ..nodes.domains import TypedValue
from ..request.options import Spread
from .copies_on_node import CopiesOnNode


def may_exceed_skew(layout: Sequence[CopiesOnNode], spread: Spread) -> bool:
    """Returns False if the claims in `layout` certainly respect `max_skew`, and True if a full check is needed.

    The skew is the largest difference in the number of claims between two values of the spread label, such as two
    racks. It cannot exceed `max_skew` if no value has more than `max_skew` claims.
    """
    return max(_copies_per_domain(layout, ()).values(), default=0) > spread.max_skew


def skew_warning(layout: Sequence[CopiesOnNode], capable: Sequence[CopiesOnNode], spread: Spread) -> str:
    """Returns a warning if the claims in `layout` are spread less evenly than `max_skew` allows, or else "".

    `capable` says how many claims would fit on each node if the node were idle and in service.
    """
    within_reach = [part for part in capable if part.copies and part.domains.same == layout[0].domains.same]
    counts = _copies_per_domain(layout, within_reach)
    fullest = max((part.domains.spread for part in layout), key=counts.__getitem__)
    emptiest = min(counts, key=counts.__getitem__)
    if counts[fullest] - counts[emptiest] <= spread.max_skew:
        return ""
    most, fewest = (f"{counts[each]} in {spread.label}={each and each[1]}" for each in (fullest, emptiest))
    return f"the spread of the copies exceeds the skew of {spread.max_skew}: {most}, and {fewest}"


def _copies_per_domain(layout: Sequence[CopiesOnNode], others: Sequence[CopiesOnNode]) -> dict[TypedValue | None, int]:
    """Counts the claims for each value of the spread label (such as each rack), including claims placed earlier."""
    counts = {part.domains.spread: part.domains.placed for part in (*layout, *others)}
    for part in layout:
        counts[part.domains.spread] += part.copies
    return counts
