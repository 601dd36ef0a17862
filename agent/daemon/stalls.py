"""Logs stalls of the agent's event loop, and delays of forks in a program that embeds the agent.

A stalled event loop matters because other nodes may declare this node dead.
"""

import math

import trio

from ..log import Log

log: Log = Log("shoal.agent")

# Seconds from which a stall is logged. A silent node is declared dead after about 6 s, so the warning comes earlier.
_LEAST_SECONDS = 2.0
# Seconds after a warning in which only a stall of twice the length is logged. A program may stall at each of its steps.
_QUIET_SECONDS = 60.0
# The likely causes differ for an agent with a process of its own, and for one that shares the process of a program.
OWN_PROCESS_HINT = (
    "other nodes may declare this node dead until it rejoins by itself; check whether the disk of the state directory "
    "or of the log hangs, and whether the machine is swapping or overloaded"
)
SHARED_PROCESS_HINT = (
    "other nodes may declare this node dead; if the program holds the GIL or blocks the agent's event loop, "
    "run the agent in a child process with AgentProcess(config)"
)


class EventLoopStallLog:
    """The warnings of one agent."""

    def __init__(self, hint: str) -> None:
        self._hint = hint
        self._logged_at = -math.inf
        self._logged_seconds = 0.0

    def report_stall(self, seconds: float) -> None:
        now = trio.current_time()
        is_quiet = now < self._logged_at + _QUIET_SECONDS
        if seconds >= (2 * self._logged_seconds if is_quiet else _LEAST_SECONDS):
            self._logged_at, self._logged_seconds = now, seconds
            log.warning("agent.stalled", seconds=round(seconds, 1), hint=self._hint)


class SlowGpuDriverWarning:
    """Warns once that a slow GPU driver delays the forks of the program that embeds the agent (see `nvml_forks`)."""

    def __init__(self) -> None:
        self._has_warned = False

    def warn_once(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "gpu.slow_driver",
                hint="this program's forks wait whenever the agent opens NVIDIA's driver, which takes a second or more;"
                " to avoid that, run the agent in a child process with AgentProcess(config)",
            )
