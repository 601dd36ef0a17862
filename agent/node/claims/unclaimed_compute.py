"""Decides whether a process that has no claim is computing on a GPU, from the GPU's load and its processes.

A driver reports only one load figure for the whole GPU. Load alone proves nothing: an unused GPU can keep reporting its
last figure, and a desktop also causes load. A process alone proves little: an idle notebook keeps its GPU context. So a
GPU counts as busy only if it has both load and an unclaimed compute process. The GPU still counts as busy for a while
after the load stops, because a job may only be pausing to load data or to write a checkpoint.

This module does no I/O. `GpuMemoryAttribution` keeps one `UnclaimedComputeDetector` for each GPU.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from ....capabilities.gpu_check import Condition, GpuUser

# A process that was computing on a GPU stops counting as active once the GPU has had no load for this many seconds.
PAUSE_SECONDS = 120.0
# For this many seconds after a claim ends, the reported GPU load may still come from that claim's work. The time is
# long enough for a new measurement to arrive.
SETTLE_SECONDS = 10.0
# A GPU counts as under load if its utilisation is at least this percentage.
_MIN_LOAD_PERCENT = 10
# A GPU that shows a desktop counts as under load only from this higher utilisation. An otherwise idle GPU runs at its
# lowest clock speed, where drawing the screen alone can cause a utilisation of over 30%.
_MIN_LOAD_PERCENT_WITH_DESKTOP = 50
# A process that both computes and draws graphics counts as a compute job if it uses at least this many MiB of GPU
# memory. If the driver lists no processes, this much unclaimed memory on a GPU with a display also counts as a job.
_MIN_JOB_MB = 1024
# Some drivers, including the oldest ones, list no processes. On a GPU without a display, we then assume that a job is
# present if at least this many MiB are in use without a claim.
_MIN_HEADLESS_JOB_MB = 512
# A placeholder pid for a job that is only inferred from used GPU memory, because the driver lists no processes.
_UNKNOWN_PID = 0


class UnclaimedComputeDetector:
    """Tracks whether processes without a claim are computing on one GPU.

    The result also depends on timeouts. `next_update_at` is the next time at which the result can change even if the
    measurement stays the same.
    """

    def __init__(self) -> None:
        self._workers: frozenset[int] = frozenset()
        self._load_stopped_at = math.inf
        self._released_at = -math.inf
        self.next_update_at: float = math.inf

    def observe(
        self,
        condition: Condition,
        unclaimed_processes: Sequence[GpuUser],
        unknown_mb: int,
        now: float,
        *,
        is_claimed: bool,
    ) -> bool:
        """Records a measurement, and returns True if a process without a claim is computing on the GPU.

        `unclaimed_processes` are the GPU's processes that belong to no claim. `unknown_mb` is the GPU memory that is in
        use without a claim. If the driver lists no processes, a large `unknown_mb` implies that such a process exists.
        """
        suspects = {
            each.pid
            for each in unclaimed_processes
            if each.computes and (not each.draws or _uses_job_sized_memory(each))
        }
        if unknown_mb >= (_MIN_JOB_MB if condition.has_display else _MIN_HEADLESS_JOB_MB) and not condition.processes:
            suspects.add(_UNKNOWN_PID)
        has_desktop = condition.has_display or any(
            each.draws and each.pid not in suspects for each in condition.processes
        )
        least = _MIN_LOAD_PERCENT_WITH_DESKTOP if has_desktop or _UNKNOWN_PID in suspects else _MIN_LOAD_PERCENT
        is_loaded = bool(suspects) and (condition.utilisation or 0) >= least

        self._released_at = math.inf if is_claimed else min(self._released_at, now)
        settled_at = self._released_at + SETTLE_SECONDS
        # While the GPU is claimed, and shortly afterwards, its load may come from the claim's own work. During that
        # time, add no process to the set of computing processes (`_workers`), but keep those already in the set.
        self._workers = frozenset(suspects) if is_loaded and now >= settled_at else self._workers & suspects
        self._load_stopped_at = math.inf if is_loaded or not self._workers else min(self._load_stopped_at, now)
        if now >= self._load_stopped_at + PAUSE_SECONDS:
            self._workers, self._load_stopped_at = frozenset(), math.inf
        self.next_update_at = settled_at if is_loaded and now < settled_at else self._load_stopped_at + PAUSE_SECONDS
        return bool(self._workers)


def _uses_job_sized_memory(process: GpuUser) -> bool:
    return (process.memory_mb or 0) >= _MIN_JOB_MB
