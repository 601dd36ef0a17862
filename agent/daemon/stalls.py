"""Logs stalls of the agent's event loop, and delays of forks in a program that embeds the agent.

A stalled event loop matters because other nodes may declare this node dead.
"""

import math

import trio

from ..log import Log

log: Log = Log("shoal.agent")

# The shortest stall of the event loop that is logged. It is well below the roughly 6 s after which other nodes declare
# a silent node dead.
_MIN_LOGGED_STALL_SECONDS = 2.0
# For this long after a warning, a further stall is logged only if it lasts at least twice as long as the logged stall.
# This keeps a program that embeds the agent, and often blocks the event loop, from flooding the log.
_WARNING_COOLDOWN_SECONDS = 60.0
# The advice in the warning about a blocked event loop, for an agent that runs in its own process. An agent inside
# another program stalls for other reasons, and uses `SHARED_PROCESS_HINT`.
OWN_PROCESS_HINT = (
    "other nodes may declare this node dead until it rejoins by itself; check whether the disk of the state directory "
    "or of the log hangs, and whether the machine is swapping or overloaded"
)
SHARED_PROCESS_HINT = (
    "other nodes may declare this node dead; if the program holds the GIL or blocks the agent's event loop, "
    "run the agent in a child process with AgentProcess(config)"
)


class EventLoopStallLog:
    """Logs rate-limited warnings when the agent's event loop has been blocked for too long."""

    def __init__(self, hint: str) -> None:
        self._hint = hint
        self._logged_at = -math.inf
        self._logged_seconds = 0.0

    def report_stall(self, seconds: float) -> None:
        now = trio.current_time()
        has_warned_recently = now < self._logged_at + _WARNING_COOLDOWN_SECONDS
        if seconds >= (2 * self._logged_seconds if has_warned_recently else _MIN_LOGGED_STALL_SECONDS):
            self._logged_at, self._logged_seconds = now, seconds
            log.warning("agent.stalled", seconds=round(seconds, 1), hint=self._hint)


class SlowGpuDriverWarning:
    """Warns once that a slow GPU driver delays `fork` calls in the program that embeds the agent.

    `nvml_forks.py` explains why a fork waits for the driver.
    """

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
