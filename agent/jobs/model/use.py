"""Words and sums for what a job has used, which are the same while it runs and after its end. No I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence


def gpu_overuse_warning(share_mb: int, overuse_mb: int) -> str:
    """Returns the warning for a job that has used `overuse_mb` of a GPU's memory beyond its share, or "" for none."""
    if not overuse_mb:
        return ""
    took_mb = share_mb + overuse_mb
    needed = f"{math.ceil(took_mb / 1024)}GiB"
    return f"the job took {took_mb}MiB of GPU memory, but had claimed {share_mb}MiB; raise --gpu-memory to {needed}"


def mean_of_copies(figures: Sequence[float | None], digits: int | None) -> float | None:
    """Returns the rounded mean of one figure of a job's copies, or None unless it is known for all of them."""
    known = [figure for figure in figures if figure is not None]
    return round(sum(known) / len(known), digits) if known and len(known) == len(figures) else None
