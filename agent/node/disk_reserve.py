"""The setting `reserve.disk`: decides from measurements of free space whether this node cordons itself. Pure.

`daemon/parts` feeds it, and passes its `reason` to the schedule.
"""

from __future__ import annotations

from collections.abc import Mapping

from ...capabilities.values.phrases import FOR_DISK_RESERVE
from ...placement.resources.demand import gib

# Seconds between two measurements.
MEASURE_SECONDS = 5.0
# A full disk must regain this percentage of the reserve, so that the node does not close and open with each file.
_REOPEN_PERCENT = 110
# Limit of the path in a reason. Other nodes drop a reason of more than `sections.REASON_CHARACTERS`.
_PATH_CHARACTERS = 100


class DiskReserve:
    """Remembers which paths are short of space."""

    def __init__(self, reserve_mb: int) -> None:
        self._reserve_mb = reserve_mb
        self._reopen_mb = -(-reserve_mb * _REOPEN_PERCENT // 100)
        self._full: list[str] = []
        """The paths that are short of space, in the order in which they became so."""

    def observe(self, free_mb: Mapping[str, int | None]) -> None:
        """Takes the free space of all watched paths. A path whose space is unknown (None) keeps its state."""
        self._full = [path for path in self._full if path in free_mb]  # a reload can remove a path
        for path, free in free_mb.items():
            if free is None:
                continue
            if path in self._full and free >= self._reopen_mb:
                self._full.remove(path)
            elif path not in self._full and free < self._reserve_mb:
                self._full.append(path)

    @property
    def reason(self) -> str:
        """The reason for the cordon, or "". It has no measured amount, because each new text is gossiped."""
        if not self._full:
            return ""
        path = "".join(letter if letter.isprintable() else "?" for letter in self._full[0])
        if len(path) > _PATH_CHARACTERS:
            path = "..." + path[-_PATH_CHARACTERS:]
        return f"{path} is too full; free up space until {gib(self._reopen_mb)} are available {FOR_DISK_RESERVE}"
