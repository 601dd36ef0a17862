"""Decides when a replica has lost its agent.

The time since the last message is not enough. If the program was stopped, or has blocked its event loop, the agent's
messages are waiting in the socket. So the program must also have been seen running, at `_CHANCES` separate moments.
A busy router gives that evidence with its own queries, and never waits. A rare query waits about a second, once.
"""

import logging
import threading

from ..cluster.view_uncertainty import OUTDATED_SECONDS, OUTDATED_WARNING

# Least seconds between two chances to read a message, and their number.
CHANCE_SECONDS = 0.05
_CHANCES = 20
# Seconds of silence from which chances count. After an earlier one, the agent may have returned unnoticed.
_FIRST_CHANCE_SECONDS = OUTDATED_SECONDS - 5.0

_log = logging.getLogger("shoal.client")


class AgentSilence:
    """The time from one message of the agent to the next. Any thread may use it."""

    def __init__(self, since: float) -> None:
        self.since = since
        self._chances = 0
        """Number of moments at which the program ran, and still had no message."""
        self._next_chance_at = since + _FIRST_CHANCE_SECONDS
        self._outdated = threading.Lock()
        """Taken for good by the one thread that declares the copy outdated, and logs that."""

    @property
    def is_outdated(self) -> bool:
        return self._outdated.locked()

    def judge(self, now: float) -> bool:
        """Notes that the program runs. Returns False if a query must sleep for `CHANCE_SECONDS`, and ask again."""
        if now >= self._next_chance_at:
            self._chances += 1
            self._next_chance_at = now + CHANCE_SECONDS
        if now - self.since < OUTDATED_SECONDS:
            return True
        if self._chances < _CHANCES:
            return False
        if self._outdated.acquire(blocking=False):
            _log.warning(OUTDATED_WARNING)
        return True
