"""Bounds on a GPU's advertised size, such as `gpu_vram_mb>=24G`.

A card that is sold as 24 GB has a little less than 24 GiB. As for `--gpu-memory 24G`, its size is rounded up to whole
GiB. The result is an ordinary bound in MiB, and is printed and sent as one, so agents of any release agree on it.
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
    largest_below = (int(size[1]) - 1) * MIB_PER_GIB
    if sign == ">=":
        return MinAdvertisedSize(bound.key, largest_below + 1, bound)
    return MaxAdvertisedSize(bound.key, largest_below, bound)
