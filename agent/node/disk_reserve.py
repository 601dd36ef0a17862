"""Implements the setting `reserve.disk`: the node cordons itself (takes no new work) while a disk is too full.

This module does no I/O. `daemon/parts` passes disk measurements to `LowDiskSpaceTracker`, and passes the resulting
`LowDiskSpaceTracker.cordon_reason` to the node's schedule, which applies the cordon.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from ...capabilities.support.phrases import FOR_DISK_RESERVE
from ...placement.resources.demand import format_memory
from .disks import DiskSpace

# The interval in seconds between measurements of the free disk space.
MEASURE_SECONDS = 5.0
# Hysteresis for the low-disk cordon, as a percentage of the setting `reserve.disk`. With a reserve of 10 GB, the node
# is cordoned below 10 GB of free space, and uncordoned at 11 GB. Without the margin, the cordon would flap.
_REOPEN_PERCENT = 110
# The minimum number of free inodes. Below it, a disk counts as full, because each job creates several files.
_MIN_FREE_INODES = 100
# The maximum length of the path in a cordon reason such as "/data is too full". A longer path is shortened, because
# other nodes discard a reason that is too long.
_MAX_PATH_CHARACTERS = 100


class _ShortageKind(enum.Enum):
    SPACE = enum.auto()
    INODES = enum.auto()


class LowDiskSpaceTracker:
    """Tracks which monitored paths are low on disk space or inodes, so that the node can stop taking new work."""

    def __init__(self, reserve_mb: int) -> None:
        self._reserve_mb = reserve_mb
        self._reopen_mb = -(-reserve_mb * _REOPEN_PERCENT // 100)
        self._shortages: list[tuple[str, _ShortageKind]] = []
        """A (path, what ran out) pair for each full disk, such as ("/data", SPACE). The oldest comes first."""

    def update_from_measurements(self, disks: Mapping[str, DiskSpace]) -> None:
        """Updates which disks count as full, given new measurements of all monitored paths. Ignores unknown amounts."""
        # Forget the paths that are no longer monitored after a reload of the settings.
        self._shortages = [(path, kind) for path, kind in self._shortages if path in disks]
        if not self._reserve_mb:
            return
        for path, space in disks.items():
            if space.free_mb is not None:
                self._start_or_end_shortage(
                    (path, _ShortageKind.SPACE), space.free_mb, self._reserve_mb, self._reopen_mb
                )
            if space.inodes is not None and space.free_inodes is not None:
                # On a tiny file system, lower the threshold to 1 % of all inodes.
                min_inodes = max(1, min(_MIN_FREE_INODES, space.inodes // 100))
                # Apply hysteresis: a disk that has run out of inodes stays full until it has twice `min_inodes` free.
                self._start_or_end_shortage((path, _ShortageKind.INODES), space.free_inodes, min_inodes, 2 * min_inodes)

    def _start_or_end_shortage(
        self, shortage: tuple[str, _ShortageKind], free: int, begins_below: int, ends_at: int
    ) -> None:
        if shortage in self._shortages:
            if free >= ends_at:
                self._shortages.remove(shortage)
        elif free < begins_below:
            self._shortages.append(shortage)

    @property
    def cordon_reason(self) -> str:
        """The reason for cordoning this node, such as "/data is too full; ...", or "" if no disk is full.

        The text does not quote the current free space. That number changes all the time, and each change would be
        gossiped.
        """
        if not self._shortages:
            return ""
        full_path, kind = self._shortages[0]
        path = "".join(letter if letter.isprintable() else "?" for letter in full_path)
        if len(path) > _MAX_PATH_CHARACTERS:
            path = "..." + path[-_MAX_PATH_CHARACTERS:]
        if kind is _ShortageKind.INODES:
            return f"{path} has run out of inodes; delete files that are no longer needed {FOR_DISK_RESERVE}"
        return (
            f"{path} is too full; free up space until {format_memory(self._reopen_mb)} are available {FOR_DISK_RESERVE}"
        )
