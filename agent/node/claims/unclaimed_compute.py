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
# On a GPU that shows a desktop, a job is assumed to be running only if the utilisation is at least this percentage. The
# threshold is high because an otherwise idle GPU runs at its lowest clock speed, where drawing the screen alone can
# cause a utilisation of over 30%.
_MIN_LOAD_PERCENT_WITH_DESKTOP = 50
# The minimum GPU memory, in MiB, that distinguishes a compute job from a desktop program. It is used in two cases:
# - for a process that both computes and draws graphics;
# - for the unclaimed memory of a GPU with a display, if the driver lists no processes.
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
        self._computing_pids: frozenset[int] = frozenset()
        self._load_stopped_at = math.inf
        self._unclaimed_since = -math.inf
        self.next_update_at: float = math.inf

    def observe(
        self,
        condition: Condition,
        unclaimed_processes: Sequence[GpuUser],
        unclaimed_mb: int,
        now: float,
        *,
        is_claimed: bool,
    ) -> bool:
        """Records a measurement of the GPU, and returns True if a process without a claim is computing on it.

        `unclaimed_processes` are the GPU's processes that belong to no claim. `unclaimed_mb` is the GPU memory that is
        in use without a claim, apart from the desktop's memory.
        """
        job_pids = _find_possible_job_pids(condition, unclaimed_processes, unclaimed_mb)
        utilisation = condition.utilisation or 0
        has_job_load = bool(job_pids) and utilisation >= _min_utilisation_to_count_as_computing(condition, job_pids)

        # The driver reports only the total load of the GPU. While the GPU is claimed, and for `SETTLE_SECONDS`
        # afterwards, that load may come from the claim's work. So do not attribute it to processes without a claim
        # until then.
        self._unclaimed_since = math.inf if is_claimed else min(self._unclaimed_since, now)
        load_is_reliable_at = self._unclaimed_since + SETTLE_SECONDS
        if has_job_load and now >= load_is_reliable_at:
            self._computing_pids = frozenset(job_pids)
        else:
            # Add no processes to the set of computing processes, but remove those that are gone.
            self._computing_pids &= job_pids

        # A job may pause briefly, so stop counting the processes as computing only after a long time without load.
        is_pausing = bool(self._computing_pids) and not has_job_load
        self._load_stopped_at = min(self._load_stopped_at, now) if is_pausing else math.inf
        if now >= self._load_stopped_at + PAUSE_SECONDS:
            self._computing_pids = frozenset()
            self._load_stopped_at = math.inf

        # Record when the result can next change without a new measurement: when the load becomes attributable to
        # processes without a claim, or when a job's pause has lasted too long.
        if has_job_load and now < load_is_reliable_at:
            self.next_update_at = load_is_reliable_at
        else:
            self.next_update_at = self._load_stopped_at + PAUSE_SECONDS
        return bool(self._computing_pids)


def _find_possible_job_pids(
    condition: Condition, unclaimed_processes: Sequence[GpuUser], unclaimed_mb: int
) -> set[int]:
    """Returns the pids of the `unclaimed_processes` on a GPU that look like compute jobs.

    If the driver lists no processes but much memory is in use without a claim, a placeholder pid is returned.
    """
    pids = {
        process.pid
        for process in unclaimed_processes
        if process.computes and (not process.draws or _uses_enough_gpu_memory_for_a_job(process))
    }
    min_job_mb = _MIN_JOB_MB if condition.has_display else _MIN_HEADLESS_JOB_MB
    if unclaimed_mb >= min_job_mb and not condition.processes:
        pids.add(_UNKNOWN_PID)
    return pids


def _min_utilisation_to_count_as_computing(condition: Condition, job_pids: set[int]) -> int:
    """Returns the lowest GPU utilisation, in percent, at which the processes in `job_pids` count as computing.

    The threshold is higher if the GPU draws a desktop, or if a job is only inferred from the GPU's used memory.
    """
    has_desktop = condition.has_display or any(
        process.draws and process.pid not in job_pids for process in condition.processes
    )
    return _MIN_LOAD_PERCENT_WITH_DESKTOP if has_desktop or _UNKNOWN_PID in job_pids else _MIN_LOAD_PERCENT


def _uses_enough_gpu_memory_for_a_job(process: GpuUser) -> bool:
    return (process.memory_mb or 0) >= _MIN_JOB_MB
