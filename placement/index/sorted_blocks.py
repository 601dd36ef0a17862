"""An immutable sorted sequence. An update returns a new one that shares all blocks except one or two.

Entries are tuples that end with their slot, so no two are equal. Each block has the bitset of its slots. So the slots
in a range of values are the OR of a few bitsets.

`Index` sorts by load and age with it, `CandidateIndex` by memory, and a `LabelIndex` by a label's value.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import accumulate, chain
from operator import itemgetter
from typing import Any

from .bitsets import mask_from_slots

SortEntry = tuple[Any, ...]
Block = tuple[SortEntry, ...]

# Entries in a block. An update copies one block, and a range searches the blocks at its ends; the blocks in between are
# ORed. With 64, both parts cost about the same for ten thousand entries.
_BLOCK = 64


class SortedSlots:
    """Sorted entries, immutable."""

    __slots__ = ("_last_cut", "_masks", "_prefixes", "blocks")

    def __init__(self, blocks: tuple[Block, ...] = (), masks: tuple[int, ...] = ()) -> None:
        self.blocks: tuple[Block, ...] = blocks
        self._masks = masks
        self._prefixes: tuple[int, ...] | None = None
        self._last_cut = ((0, 0), 0)
        """Position and result of the last `mask_before`, cached because every query asks for the stale nodes."""

    @classmethod
    def from_entries(cls, entries: Iterable[SortEntry]) -> SortedSlots:
        """Returns the sequence of these entries."""
        # Sorting by the first value is fast, and leaves few tuples to compare.
        ordered = sorted(sorted(entries, key=itemgetter(0)))
        blocks = tuple(tuple(ordered[at : at + _BLOCK]) for at in range(0, len(ordered), _BLOCK))
        return cls(blocks, tuple(_block_mask(block) for block in blocks))

    def __iter__(self) -> Iterator[SortEntry]:
        return chain.from_iterable(self.blocks)

    def with_entry_replaced(self, old: SortEntry | None, new: SortEntry | None) -> SortedSlots:
        """Returns the sequence with `new` in place of `old`. `old` None: only add; `new` None: only remove."""
        if old == new:
            return self
        blocks, masks = list(self.blocks), list(self._masks)
        if old is not None:
            _remove_entry(blocks, masks, old)
        if new is not None:
            _insert_entry(blocks, masks, new)
        return SortedSlots(tuple(blocks), tuple(masks))

    def mask_before(self, key: SortEntry) -> int:
        """Returns the bitset of the slots whose entries sort before `key`. The key may be a prefix of an entry."""
        at = bisect_left(self.blocks, (key,))
        if at == 0:
            return 0
        block = self.blocks[at - 1]
        inside = bisect_left(block, key)
        if inside == len(block):
            return self._mask_of_first_blocks(at)
        position, slots = self._last_cut
        if position != (at, inside):
            slots = self._mask_of_first_blocks(at - 1) | _block_mask(block[:inside])
            self._last_cut = (at, inside), slots
        return slots

    def mask_between(self, low: SortEntry, high: SortEntry) -> int:
        """Returns the slots of all entries from `low` up to, but not including, `high`."""
        return self.mask_before(high) & ~self.mask_before(low)

    def entries_between(self, low: SortEntry, high: SortEntry) -> Iterator[SortEntry]:
        """Yields the entries from `low` up to, but not including, `high`."""
        first = max(0, bisect_left(self.blocks, (low,)) - 1)
        for block in self.blocks[first : bisect_left(self.blocks, (high,))]:
            yield from block[bisect_left(block, low) : bisect_left(block, high)]

    def _mask_of_first_blocks(self, blocks: int) -> int:
        """Returns the slots in the first `blocks` blocks. Computed once, at the first call."""
        if self._prefixes is None:
            self._prefixes = (0, *accumulate(self._masks, int.__or__))
        return self._prefixes[blocks]


def _block_mask(block: Block) -> int:
    return mask_from_slots(map(itemgetter(-1), block))


def _find_block(blocks: list[Block], entry: SortEntry) -> int:
    """Returns the position of the block that contains the entry, or into which it would be inserted."""
    at = bisect_left(blocks, (entry,))
    if at < len(blocks) and blocks[at][0] == entry:
        return at
    return max(0, at - 1)


def _remove_entry(blocks: list[Block], masks: list[int], entry: SortEntry) -> None:
    at = _find_block(blocks, entry)
    block = blocks[at]
    inside = bisect_left(block, entry)
    left = (*block[:inside], *block[inside + 1 :])
    masks[at] ^= 1 << entry[-1]
    blocks[at] = left
    if not left:
        del blocks[at], masks[at]
    elif len(left) < _BLOCK // 4 and len(blocks) > 1:
        _merge_small_blocks(blocks, masks, at if at + 1 < len(blocks) else at - 1)


def _merge_small_blocks(blocks: list[Block], masks: list[int], at: int) -> None:
    """Merges two small neighbouring blocks, so that the number of blocks stays low."""
    if len(blocks[at]) + len(blocks[at + 1]) <= _BLOCK:
        blocks[at : at + 2] = [blocks[at] + blocks[at + 1]]
        masks[at : at + 2] = [masks[at] | masks[at + 1]]


def _insert_entry(blocks: list[Block], masks: list[int], entry: SortEntry) -> None:
    if not blocks:
        blocks.append((entry,))
        masks.append(1 << entry[-1])
        return
    at = _find_block(blocks, entry)
    block = blocks[at]
    inside = bisect_left(block, entry)
    grown = (*block[:inside], entry, *block[inside:])
    if len(grown) <= 2 * _BLOCK:
        blocks[at] = grown
        masks[at] |= 1 << entry[-1]
        return
    halves = [grown[:_BLOCK], grown[_BLOCK:]]
    blocks[at : at + 1] = halves
    masks[at : at + 1] = [_block_mask(half) for half in halves]
