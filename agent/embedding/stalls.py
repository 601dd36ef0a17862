"""Tells a host program that it has kept its agent from running."""

import math

import trio

from ..log import Log

log: Log = Log("shoal.agent")

# Seconds from which a stall is logged. A silent node is declared dead after about 6 s, so the warning comes earlier.
_LEAST_SECONDS = 2.0
# Seconds after a warning in which only a stall of twice the length is logged. A program may stall at each of its steps.
_QUIET_SECONDS = 60.0
_HINT = (
    "other nodes may declare this node dead; if the program holds the GIL or blocks the agent's event loop, "
    "run the agent in a child process with AgentProcess(config)"
)


class StallLog:
    """The warnings of one agent."""

    def __init__(self) -> None:
        self._logged_at, self._logged_seconds = -math.inf, 0.0

    def note(self, seconds: float) -> None:
        now = trio.current_time()
        is_quiet = now < self._logged_at + _QUIET_SECONDS
        if seconds >= (2 * self._logged_seconds if is_quiet else _LEAST_SECONDS):
            self._logged_at, self._logged_seconds = now, seconds
            log.warning("agent.stalled", seconds=round(seconds, 1), hint=_HINT)
