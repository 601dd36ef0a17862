"""Sets of slots as Python ints: bit `s` stands for slot `s`.

The AND of two sets of ten thousand nodes takes less than a microsecond, and ints are immutable.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping
from typing import TypeVar

Key = TypeVar("Key")

_WORD_BITS = 64
# A bitset is dense if at least 1 in `_DENSE` bits is set. `itertools.compress` is then faster than finding each bit.
_DENSE = 32
_AS_FLAGS = bytes.maketrans(b"01", b"\0\1")
_AS_DIGITS = bytes.maketrans(b"\0\1", b"01")


def mask_of(slots: Iterable[int]) -> int:
    """Returns the set of these slots."""
    mask = 0
    for slot in slots:
        mask |= 1 << slot
    return mask


def wide_mask(slots: Iterable[int], size: int) -> int:
    """Returns the bitset of these slots, which must be below `size`. Faster than `mask_of` for many slots."""
    data = bytearray(size // 8 + 1)
    for slot in slots:
        data[slot >> 3] |= 1 << (slot & 7)
    return int.from_bytes(data, "little")


def mask_where(flags: Iterable[bool]) -> int:
    """Returns the bitset in which bit `i` is set if the `i`-th flag is true."""
    return int(bytes(flags).translate(_AS_DIGITS)[::-1] or b"0", 2)


def with_bit(mask: int, slot: int, *, on: bool) -> int:
    """Returns the set with the slot added or removed."""
    bit = 1 << slot
    return mask | bit if on else mask & ~bit


def regrouped(sets: Mapping[Key, int], slot: int, old: Key | None, new: Key | None) -> Mapping[Key, int]:
    """Returns the sets with the slot moved from the key `old` to the key `new`; None is no key. Drops empty sets."""
    if old == new:
        return sets
    changed, bit = dict(sets), 1 << slot
    if old is not None:
        changed[old] &= ~bit
        if not changed[old]:
            del changed[old]
    if new is not None:
        changed[new] = changed.get(new, 0) | bit
    return changed


def slots_of(mask: int) -> list[int]:
    """Returns the slots of the set, ascending."""
    found: list[int] = []
    width = (mask.bit_length() + _WORD_BITS - 1) // _WORD_BITS
    words = array("Q", mask.to_bytes(width * (_WORD_BITS // 8), "little"))
    base = 0
    for word in words:
        left = word
        while left:
            low = left & -left
            found.append(base + low.bit_length() - 1)
            left ^= low
        base += _WORD_BITS
    return found


def is_sparse(mask: int, size: int) -> bool:
    """Returns True if looking up each slot is faster than one pass over all `size` slots."""
    return mask.bit_count() * _DENSE < size


def selectors(mask: int) -> bytes:
    """Returns a byte of 0 or 1 for each slot up to the highest in the set, for `itertools.compress`."""
    return bin(mask)[:1:-1].encode().translate(_AS_FLAGS)
