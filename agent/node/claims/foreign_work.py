"""Decides whether a process without a claim is at work on a GPU, from the GPU's load and its processes.

A driver reports one load for the whole GPU. Load alone says nothing: an empty card can repeat its last figure for
ever, and a desktop causes load too. A process alone says little: a notebook keeps its context while its owner sleeps.
So it takes both. A job pauses to load data or to write a checkpoint, so the verdict outlasts the load for a while.

Pure. `MemoryOwners` keeps one `ForeignWork` for each GPU.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from ....capabilities.gpu_check import Condition, GpuUser

# Seconds without load after which a process that has computed no longer counts as working.
PAUSE_SECONDS = 120.0
# Seconds after the end of a claim in which the load may still be that claim's. They cover the next measurement.
SETTLE_SECONDS = 10.0
# Percent of load from which a GPU is at work. An idle desktop keeps a card at its lowest clock, where drawing alone
# can take a third of the time.
_LOAD, _LOAD_WITH_DESKTOP = 10, 50
# From this many MiB on, a process that also draws is taken for a job, and so is memory of which no process is known.
_JOB_MB = 1024
# The same limit for such memory on a GPU without a screen. The oldest drivers list no process at all.
_HEADLESS_JOB_MB = 512
_UNKNOWN_PID = 0


class ForeignWork:
    """The work without a claim on one GPU. `due`: when the verdict can change although the measurement does not."""

    def __init__(self) -> None:
        self._workers: frozenset[int] = frozenset()
        self._paused_at = math.inf
        self._released_at = -math.inf
        self.due: float = math.inf

    def observe(
        self,
        condition: Condition,
        foreign_processes: Sequence[GpuUser],
        unknown_mb: int,
        now: float,
        *,
        is_claimed: bool,
    ) -> bool:
        """Takes a measurement, and returns True if foreign work computes on the GPU.

        `strangers`: the processes that belong to no claim on it. `unknown_mb`: foreign memory without a known process.
        """
        suspects = {each.pid for each in foreign_processes if each.computes and (not each.draws or _is_large(each))}
        if unknown_mb >= (_JOB_MB if condition.has_display else _HEADLESS_JOB_MB) and not condition.processes:
            suspects.add(_UNKNOWN_PID)
        has_desktop = condition.has_display or any(
            each.draws and each.pid not in suspects for each in condition.processes
        )
        least = _LOAD_WITH_DESKTOP if has_desktop or _UNKNOWN_PID in suspects else _LOAD
        is_loaded = bool(suspects) and (condition.utilisation or 0) >= least

        self._released_at = math.inf if is_claimed else min(self._released_at, now)
        settled_at = self._released_at + SETTLE_SECONDS
        # While the load may be a claim's, it keeps a verdict alive, and begins none.
        self._workers = frozenset(suspects) if is_loaded and now >= settled_at else self._workers & suspects
        self._paused_at = math.inf if is_loaded or not self._workers else min(self._paused_at, now)
        if now >= self._paused_at + PAUSE_SECONDS:
            self._workers, self._paused_at = frozenset(), math.inf
        self.due = settled_at if is_loaded and now < settled_at else self._paused_at + PAUSE_SECONDS
        return bool(self._workers)


def _is_large(process: GpuUser) -> bool:
    return (process.memory_mb or 0) >= _JOB_MB
