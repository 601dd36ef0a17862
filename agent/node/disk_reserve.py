"""Implements the setting `reserve.disk`: the node cordons itself (takes no new work) while a disk is too full.

This module does no I/O. `daemon/parts` passes disk measurements to `DiskReserve`, and passes the resulting
`DiskReserve.cordon_reason` to the node's schedule, which applies the cordon.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from ...capabilities.support.phrases import FOR_DISK_RESERVE
from ...placement.resources.demand import format_memory
from .disks import DiskSpace

# Seconds between two measurements.
MEASURE_SECONDS = 5.0
# A full disk must regain this percentage of the reserve, so that the node does not close and open with each file.
_REOPEN_PERCENT = 110
# A disk with fewer free inodes than this counts as full, because each job creates several files. On a tiny file system,
# the threshold is 1 % of all inodes instead. The disk stops counting as full when its free inodes reach twice the
# threshold.
_FEW_INODES = 100
# Limit of the path in a reason. Other nodes drop a reason of more than `sections.REASON_CHARACTERS`.
_PATH_CHARACTERS = 100


class _ShortageKind(enum.Enum):
    SPACE = enum.auto()
    INODES = enum.auto()


class DiskReserve:
    """Remembers which paths are short of space or inodes."""

    def __init__(self, reserve_mb: int) -> None:
        self._reserve_mb = reserve_mb
        self._reopen_mb = -(-reserve_mb * _REOPEN_PERCENT // 100)
        self._shortages: list[tuple[str, _ShortageKind]] = []
        """Each path whose disk is full, and whether space or inodes ran out. The oldest shortage comes first."""

    def observe(self, disks: Mapping[str, DiskSpace]) -> None:
        """Updates the shortages from new measurements of all watched paths. Unknown amounts (None) are ignored."""
        # Forget the paths that a reload of the settings has removed.
        self._shortages = [(path, lack) for path, lack in self._shortages if path in disks]
        if not self._reserve_mb:
            return
        for path, space in disks.items():
            if space.free_mb is not None:
                self._update_shortage((path, _ShortageKind.SPACE), space.free_mb, self._reserve_mb, self._reopen_mb)
            if space.inodes is not None and space.free_inodes is not None:
                few = max(1, min(_FEW_INODES, space.inodes // 100))
                self._update_shortage((path, _ShortageKind.INODES), space.free_inodes, few, 2 * few)

    def _update_shortage(self, shortage: tuple[str, _ShortageKind], free: int, begins_below: int, ends_at: int) -> None:
        if shortage in self._shortages:
            if free >= ends_at:
                self._shortages.remove(shortage)
        elif free < begins_below:
            self._shortages.append(shortage)

    @property
    def cordon_reason(self) -> str:
        """The reason for the cordon, or "". It has no measured amount, because each new text is gossiped."""
        if not self._shortages:
            return ""
        full_path, lack = self._shortages[0]
        path = "".join(letter if letter.isprintable() else "?" for letter in full_path)
        if len(path) > _PATH_CHARACTERS:
            path = "..." + path[-_PATH_CHARACTERS:]
        if lack is _ShortageKind.INODES:
            return f"{path} has run out of inodes; delete files that are no longer needed {FOR_DISK_RESERVE}"
        return (
            f"{path} is too full; free up space until {format_memory(self._reopen_mb)} are available {FOR_DISK_RESERVE}"
        )
