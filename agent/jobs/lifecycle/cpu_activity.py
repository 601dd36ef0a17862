"""Distinguishes busy processes from those that only wake up occasionally, by their CPU time. It does no I/O."""

from __future__ import annotations

# Processes count as busy if they use this much CPU time within `_WINDOW_SECONDS`. Idle processes that only run timers
# or polling loops use far less.
_BUSY_CPU_SECONDS = 0.045
_WINDOW_SECONDS = 1.0


class CpuActivity:
    """Tracks how long a set of processes has been idle, from samples of their CPU time. They start out as busy."""

    def __init__(self, now: float, cpu_s: float) -> None:
        self._last_busy_at = now
        self._window_started_at = now
        self._window_start_cpu_s = cpu_s

    def update_idle_time(self, now: float, cpu_s: float, *, is_working: bool = False) -> float:
        """Records a sample of the total CPU time, and returns the seconds since the processes were last busy.

        `is_working` marks the processes as busy regardless of their CPU time.
        """
        if is_working or cpu_s - self._window_start_cpu_s >= _BUSY_CPU_SECONDS:
            self._last_busy_at = now
        if self._last_busy_at == now or now >= self._window_started_at + _WINDOW_SECONDS:
            self._window_started_at = now
            self._window_start_cpu_s = cpu_s
        return now - self._last_busy_at
