"""Decides when a client's cached list of nodes is outdated, because the agent has been silent for too long.

The time since the last message is not enough to decide. If the program was suspended, or has blocked its event loop,
the agent's messages may be waiting unread in the socket. So the program must also be seen running several times during
the silence. Each query shows that the program is running, and so counts as one chance to read those messages.

A program that queries often collects enough chances through its own queries, and never waits. In a program that queries
rarely, one query waits for about a second.
"""

import logging
import threading

from ..cluster.view_uncertainty import OUTDATED_SECONDS, OUTDATED_WARNING

# While the agent is silent, queries count how often this program was running and could have read a message. This is the
# minimum time between two such counts.
CHANCE_SECONDS = 0.05
# How often this program must be seen running while the agent is silent, before the cached nodes count as outdated. A
# program that was suspended may simply not have read the agent's messages yet.
_REQUIRED_CHANCES = 20
# After this many seconds without a message from the agent, queries begin to count how often this program could have
# read one. Counting earlier would prove nothing, because the agent may have sent a message since.
_FIRST_CHANCE_SECONDS = OUTDATED_SECONDS - 5.0

_log = logging.getLogger("shoal.client")


class AgentSilenceTracker:
    """Measures the time since a client last got an update from the agent. Any thread may use it."""

    def __init__(self, since: float) -> None:
        self.since = since
        self._chances = 0
        """Counts the moments at which the program was running, but still had no new message from the agent."""
        self._next_chance_at = since + _FIRST_CHANCE_SECONDS
        self._outdated = threading.Lock()
        """Used as a flag: locked means that the cached nodes are outdated. The lock is never released.

        Only one thread can acquire it, so the warning is logged only once.
        """

    @property
    def is_outdated(self) -> bool:
        return self._outdated.locked()

    def try_decide_if_outdated(self, now: float) -> bool:
        """Sets `is_outdated` if the agent has been silent for too long. Returns False if it is too early to tell.

        A program that was suspended may have unread messages from the agent. So the program must first be seen running
        several times, and calls of this method count towards that. After a result of False, the caller must sleep for
        `CHANCE_SECONDS` and call again.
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
