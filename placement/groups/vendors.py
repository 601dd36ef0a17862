"""Keeps the copies of a group on the GPUs of one vendor, where that costs nothing."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ..nodes.stocks import stock_of
from .parts import Part


def with_one_vendor(
    parts: list[Part], available: Sequence[Part], lay_out: Callable[[list[Part]], list[Part]]
) -> list[Part]:
    """Returns the layout `parts`, or one with a single vendor if the low rank of small APUs may have mixed vendors.

    Copies with whole GPUs may be the ranks of one training, which cannot mix vendors. They may also be independent, so
    they give up no card and no preferred node for this, and keep their number of nodes. `lay_out` returns the
    layout on a part of the room, or no parts.
    """
    vendors = set(map(_vendor, parts))
    if len(vendors) == 1 or None in vendors or not any(part.node.has_small_apu and _vendor(part) for part in available):
        return parts
    cards = {part.node.node_id for part in parts if not stock_of(part.node).gpus[0].group.unified}
    for vendor in dict.fromkeys(filter(None, map(_vendor, available))):
        alike = lay_out([part for part in available if _vendor(part) == vendor])
        keeps_cards = cards <= {part.node.node_id for part in alike}
        if keeps_cards and len(alike) == len(parts) and _points(alike) >= _points(parts):
            return alike
    return parts


def _points(parts: Sequence[Part]) -> int:
    return sum(part.preference * part.copies for part in parts)


def _vendor(part: Part) -> str | None:
    """Returns the vendor of the whole, real GPUs that the part takes; None if it takes none, or that is unknown."""
    if not part.demand.gpu_count or part.demand.is_share or part.gets_graphics:
        return None
    vendors = {gpu.group.vendor for gpu in stock_of(part.node).gpus}
    return vendors.pop() if len(vendors) == 1 else None
