"""Bounds on a GPU's advertised size, such as `gpu_vram_mb>=24G`.

A card that is sold as 24 GB has less than 24 GiB. As for `--gpu-memory 24G`, its memory is rounded up to the size that
it is sold as. The result is an ordinary bound in MiB, and is printed and sent as one, so agents agree on it.
"""

from __future__ import annotations

import re
from typing import Any

import attrs

from .terms import MaxInt, MinInt

MIB_PER_GIB = 1024
GPU_SIZE_KEYS = frozenset(("gpu_vram_mb", "gpu_vram_max_mb", "gpu_vram_total_mb", "gpu_memory_mb"))
GPU_SIZE_FIELDS = frozenset(("vram_mb", "memory_mb"))
_ADVERTISED_SIZE = re.compile(r"([2-9]|[1-9][0-9]{1,2})\s?G", re.IGNORECASE)
# Maps each size in GB that some cards miss by a GiB or more to the least that they offer, rounded up to GiB. ECC takes
# a sixteenth of GDDR memory, and the driver keeps some more: a T4 has 15360 MiB, an L4 23034, and an L40S 46068. No
# ratio would do, because it would let a full 24 GiB pass for 25G.
_LEAST_GIB_BY_SOLD_SIZE = {16: 15, 20: 19, 24: 23, 32: 30, 48: 45, 96: 95, 141: 140, 180: 179, 288: 277}


def whole_gib(size_mb: int) -> int:
    return -(-size_mb // MIB_PER_GIB)


def advertised_size(size_mb: int) -> int:
    """Returns the size in GB that a card with this many MiB is sold as."""
    gib = whole_gib(size_mb)
    return next((sold for sold, least in _LEAST_GIB_BY_SOLD_SIZE.items() if least <= gib <= sold), gib)


class AdvertisedBound:
    """A mixin for a bound that equals the plain one, but remembers the bound by the exact size, `literal`.

    The digest of a supervisor's command uses `literal`, so that it stays the same across releases.
    """

    __slots__ = ()
    literal: MinInt | MaxInt

    def _plain(self: Any) -> MinInt | MaxInt:
        return type(self.literal)(self.key, self.bound)

    def __eq__(self, other: object) -> bool:
        return self._plain() == (other._plain() if isinstance(other, AdvertisedBound) else other)

    def __hash__(self) -> int:
        return hash(self._plain())


@attrs.frozen(eq=False)
class MinAdvertisedSize(AdvertisedBound, MinInt):
    """The GPU is sold as at least some size."""

    literal: MinInt | MaxInt


@attrs.frozen(eq=False)
class MaxAdvertisedSize(AdvertisedBound, MaxInt):
    """The GPU is sold as less than some size."""

    literal: MinInt | MaxInt


def with_advertised_size(bound: MinInt | MaxInt, sign: str, typed: str) -> MinInt | MaxInt:
    """Returns the bound on a GPU's memory that the user means by the text `typed`, which was parsed into `bound`."""
    size = _ADVERTISED_SIZE.fullmatch(typed)
    if size is None or sign not in (">=", "<"):
        return bound
    least_gib = int(size[1])
    # A sum is no card's size: three cards of 10 GB must not pass for 32G.
    if bound.key != "gpu_vram_total_mb":
        least_gib = _LEAST_GIB_BY_SOLD_SIZE.get(advertised_size(least_gib * MIB_PER_GIB), least_gib)
    largest_below = (least_gib - 1) * MIB_PER_GIB
    if sign == ">=":
        return MinAdvertisedSize(bound.key, largest_below + 1, bound)
    return MaxAdvertisedSize(bound.key, largest_below, bound)
