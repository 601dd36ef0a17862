"""Decides when a client's cached list of nodes is outdated, because the agent has been silent for too long.

A plain timeout is not enough. Suppose that the program is suspended for a minute, or blocks its event loop. The last
message is then a minute old, although newer messages are waiting unread in the socket.

So the cache is declared outdated only after repeated *checks*, spread over about a second, have all found no new
message. Each query can count as one check. A program that queries often collects the checks along the way, and never
waits. In a program that queries rarely, one query waits for about a second.
"""

import logging
import threading

from ..cluster.view_uncertainty import OUTDATED_SECONDS, OUTDATED_WARNING

# Minimum seconds between two checks for a new message from a silent agent. The pause gives the background reader time
# to read any message that is waiting in the socket.
SILENCE_CHECK_INTERVAL_SECONDS = 0.05
# Number of checks that must find no new message from the agent, before the cached nodes count as outdated. One check is
# not enough, because a program that was suspended may not have read its socket yet.
_REQUIRED_SILENT_CHECKS = 20
# Seconds without a message from the agent, after which the client begins to count its checks for a new message. An
# earlier check would prove nothing, because a message may have arrived in the socket since.
_FIRST_CHECK_AFTER_SECONDS = OUTDATED_SECONDS - 5.0

_log = logging.getLogger("shoal.client")


class AgentSilenceTracker:
    """Measures the time since a client last got an update from the agent. Any thread may use it."""

    def __init__(self, since: float) -> None:
        self.since = since
        self._silent_check_count = 0
        """The number of checks so far that have found no new message from the agent."""
        self._next_check_at = since + _FIRST_CHECK_AFTER_SECONDS
        self._outdated = threading.Lock()
        """Used as a flag: locked means that the cached nodes are outdated. The lock is never released.

        Only one thread can acquire it, so the warning is logged only once.
        """

    @property
    def is_outdated(self) -> bool:
        return self._outdated.locked()

    def try_decide_if_outdated(self, now: float) -> bool:
        """Sets `is_outdated` if the agent has been silent for too long. Returns False if the caller must retry.

        A timeout alone could mislead: after this process was suspended, the agent's messages may be waiting unread in
        the socket. So the silence must also be confirmed by several calls of this method, with pauses between them.

        True means that `is_outdated` can be trusted. After False, the caller must sleep for `CHANCE_SECONDS` and call
        again.
        """
        # Count this call as a confirmation of the silence, if enough time has passed since the previous confirmation.
        if now >= self._next_check_at:
            self._silent_check_count += 1
            self._next_check_at = now + SILENCE_CHECK_INTERVAL_SECONDS
        # The last message is recent enough, so the cache is not outdated.
        if now - self.since < OUTDATED_SECONDS:
            return True
        # The timeout has passed, but there are too few confirmations to rule out unread messages.
        if self._silent_check_count < _REQUIRED_SILENT_CHECKS:
            return False
        # Mark the cache as outdated. The lock is a set-once flag, so only one thread logs the warning.
        if self._outdated.acquire(blocking=False):
            _log.warning(OUTDATED_WARNING)
        return True
