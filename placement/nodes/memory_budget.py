"""Computes how much memory of a node can be given to new work, in MiB."""

from __future__ import annotations

# MiB reserved for the system, on nodes without the label `system_reserve_mb`.
SYSTEM_RESERVE_MB = 1024


def reservable(total_mb: int, free_mb: int, override_mb: int = 0) -> int:
    """Returns the MiB that would be `allocatable` if the node had no reservations."""
    return allocatable(total_mb, free_mb, 0, override_mb)


def allocatable(total_mb: int, free_mb: int, reserved_mb: int, override_mb: int = 0) -> int:
    """Returns the MiB for new work: min(free, total - system reserve) - reserved, and at least 0.

    A positive `override_mb` replaces the default system reserve. A total of 0 means unknown, and sets no limit.
    """
    for_work = total_mb - (override_mb if override_mb > 0 else SYSTEM_RESERVE_MB)
    available = for_work if total_mb > 0 and for_work < free_mb else free_mb
    if reserved_mb > 0:
        available -= reserved_mb
    return available if available > 0 else 0
