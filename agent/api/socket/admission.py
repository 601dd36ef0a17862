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

# Maximum number of client connections. A single user may use half of them, which is enough for Ray with 4096 workers.
# Each connection needs a file descriptor and about 8 KiB.
MAX_CLIENT_CONNECTIONS = 8192
# The number of extra connections that are reserved for root and the agent's user, so that an operator can always
# connect.
RESERVED = 64
# Number of file descriptors that client connections must leave free for gossip, files, hardware detection and
# libraries.
OTHER_DESCRIPTORS = 256
# The connection limit never falls below this number, even if the process has few file descriptors. Running out of
# descriptors is tolerable, because the server then just pauses accepting connections.
MIN_CONNECTION_LIMIT = 64
# Grace period in seconds for new connections. If all connection slots are taken when an administrator connects, another
# connection is dropped. Connections younger than this are spared if possible, because they may be in the middle of a
# call.
MIN_DROP_AGE_SECONDS = 1.0


@attrs.define(eq=False)
class AdmittedClient:
    """One accepted client connection.

    Cancelling `scope` closes the connection. `since` is the time of admission on trio's clock. `is_dropped` is True if
    the connection was closed to make room for an administrator.
    """

    uid: int
    since: float
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    is_dropped: bool = False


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
        """Counts a new connection against the limits, and returns its entry. Returns None if a limit is reached.

        An administrator is never refused. If necessary, another connection is closed to make room.

        Call `release_slot` when the connection ends.
        """
        is_admin = caller.level is Level.ADMIN
        has_slot = self._shares.try_allocate(caller.uid, overdraft=RESERVED if is_admin else 0)
        if not has_slot:
            if not is_admin:
                return None
            victim = self._choose_client_to_drop(now)
            self._remove_client(victim)
            victim.is_dropped = True
            victim.scope.cancel()
            self._shares.try_allocate(caller.uid, overdraft=RESERVED)
        client = AdmittedClient(caller.uid, now)
        # Each user's connections are stored as dict keys, to keep them in the order of admission.
        self._admitted.setdefault(caller.uid, {})[client] = None
        return client

    def release_slot(self, client: AdmittedClient) -> None:
        """Stops counting a closed connection against the limits. Does nothing if the connection was dropped earlier."""
        if client in self._admitted.get(client.uid, ()):
            self._remove_client(client)

    def _choose_client_to_drop(self, now: float) -> AdmittedClient:
        """Chooses one connection of the user who has the most connections, to be closed for an administrator.

        Old connections tend to be connection pools and watch streams, and brand-new ones may be in the middle of a
        call. So the choice is the youngest connection that is at least `MIN_DROP_AGE_SECONDS` old. If all are
        younger than that, the choice is the oldest.
        """
        clients = max(self._admitted.values(), key=len)
        settled = (client for client in reversed(clients) if now - client.since >= MIN_DROP_AGE_SECONDS)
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

    Pidfds may use the file descriptors that are not budgeted for connections or other uses. The result is at least
    `MIN_CONNECTION_LIMIT`.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(MIN_CONNECTION_LIMIT, soft - connection_limit() - OTHER_DESCRIPTORS - RESERVED)
