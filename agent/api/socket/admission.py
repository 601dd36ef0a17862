"""Decides which client connections are accepted.

There is a total limit, a quota for each user, and some reserved connections for administrators. All servers of one
agent share one `ConnectionLimiter`, because they share the file descriptors of the process.

The module `server` calls `admit` for each new connection.
"""

from __future__ import annotations

import resource

import attrs
import trio

from ...callers.caller import Caller, Level
from ...callers.shares import FairShareLimiter

# Maximum number of client connections. One user can have half of them, which is enough for a runtime such as Ray with
# 4096 workers. Each connection needs a file descriptor and about 8 KiB.
MAX_CLIENT_CONNECTIONS = 8192
# Additional connections for root and the agent's user, so that an operator can always connect.
RESERVED = 64
# Number of file descriptors that client connections must leave free for gossip, files, hardware detection and
# libraries.
OTHER_DESCRIPTORS = 256
# The connection limit never falls below this number, even if the process has few file descriptors. This is safe because
# the server survives running out of descriptors.
MIN_CONNECTION_LIMIT = 64
# Minimum age in seconds of a connection that is preferred for eviction when an administrator needs a slot. A younger
# connection may be in the middle of its call.
MIN_EVICTION_AGE_SECONDS = 1.0


@attrs.define(eq=False)
class AdmittedClient:
    """One accepted client connection.

    Cancelling `scope` closes the connection. `since` is the time of admission on trio's clock. `is_evicted` is True if
    the connection was closed to make room for an administrator.
    """

    uid: int
    since: float
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    is_evicted: bool = False


class ConnectionLimiter:
    """Tracks the client connections of one agent by user, and enforces the limits on their number."""

    def __init__(self, limit: int | None = None) -> None:
        """Allows `limit` connections in total. The default is derived from the process's file descriptor limit."""
        self._shares = FairShareLimiter(connection_limit() if limit is None else limit)
        self._admitted: dict[int, dict[AdmittedClient, None]] = {}

    @property
    def limit(self) -> int:
        return self._shares.total

    @property
    def connection_count(self) -> int:
        return self._shares.held

    def admit(self, caller: Caller, now: float) -> AdmittedClient | None:
        """Returns a slot for a new connection, or None if a limit is reached. Free the slot with `release_slot`.

        An administrator always gets a slot. If even the slots reserved for administrators are used up, another
        connection is evicted.
        """
        is_admin = caller.level is Level.ADMIN
        has_slot = self._shares.try_allocate(caller.uid, overdraft=RESERVED if is_admin else 0)
        if not has_slot:
            if not is_admin:
                return None
            victim = self._choose_client_to_evict(now)
            self._remove_client(victim)
            victim.is_evicted = True
            victim.scope.cancel()
            self._shares.try_allocate(caller.uid, overdraft=RESERVED)
        client = AdmittedClient(caller.uid, now)
        # Each user's connections are stored as dict keys, to keep them in the order of admission.
        self._admitted.setdefault(caller.uid, {})[client] = None
        return client

    def release_slot(self, client: AdmittedClient) -> None:
        """Releases the slot of a connection. Does nothing if `admit` has already evicted the connection."""
        if client in self._admitted.get(client.uid, ()):
            self._remove_client(client)

    def _choose_client_to_evict(self, now: float) -> AdmittedClient:
        """Returns the connection to evict, which belongs to the user with the most connections.

        Picks that user's youngest connection that is at least `MIN_EVICTION_AGE_SECONDS` old, or else the oldest.
        Long-lived connections are spared, because they tend to belong to connection pools and watches.
        """
        clients = max(self._admitted.values(), key=len)
        settled = (client for client in reversed(clients) if now - client.since >= MIN_EVICTION_AGE_SECONDS)
        return next(settled, next(iter(clients)))

    def _remove_client(self, client: AdmittedClient) -> None:
        clients = self._admitted[client.uid]
        del clients[client]
        if not clients:
            del self._admitted[client.uid]
        self._shares.release(client.uid)


def connection_limit() -> int:
    """Returns how many client connections this process can serve within its soft limit on file descriptors."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return MAX_CLIENT_CONNECTIONS
    return max(MIN_CONNECTION_LIMIT, min(MAX_CLIENT_CONNECTIONS, soft - OTHER_DESCRIPTORS - RESERVED))


def pidfd_limit() -> int:
    """Returns the maximum number of pidfds to open for watching client processes.

    This is the number of file descriptors left after all other uses, but at least `MIN_CONNECTION_LIMIT`.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(MIN_CONNECTION_LIMIT, soft - connection_limit() - OTHER_DESCRIPTORS - RESERVED)
