"""`CpuActivity`: tells processes that compute from those that only wake up now and then. No I/O, and no clock."""

from __future__ import annotations

# Computing means this many seconds of CPU within a window. Timers and polling loops use far less.
_WORK_SECONDS, _WINDOW_SECONDS = 0.045, 1.0


class CpuActivity:
    """Follows the used CPU time of some processes. They count as computing at the beginning."""

    def __init__(self, now: float, cpu_s: float) -> None:
        self._worked_at, self._window_at, self._cpu_s = now, now, cpu_s

    def update_idle_time(self, now: float, cpu_s: float, *, is_working: bool = False) -> float:
        """Takes a measurement, and returns the seconds since they last computed. `is_working`: known otherwise."""
        if is_working or cpu_s - self._cpu_s >= _WORK_SECONDS:
            self._worked_at = now
        if self._worked_at == now or now >= self._window_at + _WINDOW_SECONDS:
            self._window_at, self._cpu_s = now, cpu_s
        return now - self._worked_at
