"""Decides when a replica's copy of the cluster view is outdated, because the agent has been silent for too long.

The time since the last message is not enough to decide. If the program was suspended, or has blocked its event loop,
the agent's messages may be waiting unread in the socket. So the program must also have had `_REQUIRED_CHANCES` chances
to read them. A chance is a moment at which a query shows that the program is running.

A program that queries often collects these chances through its own queries, and never waits. In a program that queries
rarely, one query waits for about a second.
"""

import logging
import threading

from ..cluster.view_uncertainty import OUTDATED_SECONDS, OUTDATED_WARNING

# Minimum interval between two chances to read a message from the agent. A query that finds the program running counts
# as such a chance.
CHANCE_SECONDS = 0.05
# The program must have had this many chances to read a message from the agent, before its cached cluster view is
# declared outdated.
_REQUIRED_CHANCES = 20
# Seconds of silence from the agent after which the program's chances to read a message begin to count. An earlier
# chance proves nothing, because the agent may have come back since then.
_FIRST_CHANCE_SECONDS = OUTDATED_SECONDS - 5.0

_log = logging.getLogger("shoal.client")


class AgentSilenceTracker:
    """Tracks how long the agent has been silent since its last message to a replica. Any thread may use it."""

    def __init__(self, since: float) -> None:
        self.since = since
        self._chances = 0
        """Counts the moments at which the program was running, but still had no new message from the agent."""
        self._next_chance_at = since + _FIRST_CHANCE_SECONDS
        self._outdated = threading.Lock()
        """Taken by the first thread that declares the replica outdated, so that only one warning is logged.

        The lock is never released.
        """

    @property
    def is_outdated(self) -> bool:
        return self._outdated.locked()

    def try_decide_if_outdated(self, now: float) -> bool:
        """Decides whether the agent has been silent for so long that the replica is outdated, and sets `is_outdated`.

        The call also records that the program is running, and so could have read a message.

        Returns False if it is too early to decide, because messages may be waiting unread. The caller must then sleep
        for `CHANCE_SECONDS`, and call again.
        """
        if now >= self._next_chance_at:
            self._chances += 1
            self._next_chance_at = now + CHANCE_SECONDS
        if now - self.since < OUTDATED_SECONDS:
            return True
        if self._chances < _REQUIRED_CHANCES:
            return False
        if self._outdated.acquire(blocking=False):
            _log.warning(OUTDATED_WARNING)
        return True
