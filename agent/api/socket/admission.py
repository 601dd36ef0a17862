"""Decides which connections are accepted: a total limit, a share for each user, and a reserve for administrators.

All servers of one agent use the same `Admission`, because they share the descriptors of the process.

`server` calls `admit` for each new connection.
"""

from __future__ import annotations

import resource

import attrs
import trio

from ...callers.caller import Caller, Level
from ...callers.shares import Shares

# Limit of connections. One user can have half of them, enough for a runtime with 4096 workers. Each connection needs a
# descriptor and about 8 KiB.
CONNECTIONS = 8192
# Additional connections for root and the agent's user, so that an operator can always connect.
RESERVED = 64
# Descriptors that are kept for everything else: gossip, files, detection, libraries.
OTHER_DESCRIPTORS = 256
# Lower bound of the connection limit, even with few descriptors. The server survives running out of descriptors.
FEWEST = 64
# Age in seconds from which a connection may be evicted to admit an administrator. A younger connection may be in the
# middle of its call.
SETTLED_SECONDS = 1.0


@attrs.define(eq=False)
class AdmittedClient:
    """One accepted connection.

    `scope`: cancel it to close the connection. `since`: trio's time of admission. `is_evicted`: the connection was
    evicted to admit an administrator.
    """

    uid: int
    since: float
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    is_evicted: bool = False


class Admission:
    """The connections of one agent by user, oldest first."""

    def __init__(self, limit: int | None = None) -> None:
        """`limit`: total of connections; by default as many as the descriptors of this process allow."""
        self._shares = Shares(connection_limit() if limit is None else limit)
        self._admitted: dict[int, dict[AdmittedClient, None]] = {}

    @property
    def limit(self) -> int:
        return self._shares.total

    @property
    def count(self) -> int:
        return self._shares.held

    def admit(self, caller: Caller, now: float) -> AdmittedClient | None:
        """Returns a slot for the connection, or None. Release the slot with `leave`.

        An administrator always gets a slot. If the reserve is used up too, the user with the most connections loses the
        youngest connection older than `SETTLED_SECONDS`. Older connections are spared, because they tend to be pools
        and watches.
        """
        is_admin = caller.level is Level.ADMIN
        if not self._shares.take(caller.uid, beyond=RESERVED if is_admin else 0):
            if not is_admin:
                return None
            victim = self._choose_victim(now)
            self._remove(victim)
            victim.is_evicted = True
            victim.scope.cancel()
            self._shares.take(caller.uid, beyond=RESERVED)
        client = AdmittedClient(caller.uid, now)
        self._admitted.setdefault(caller.uid, {})[client] = None
        return client

    def leave(self, client: AdmittedClient) -> None:
        """Releases the slot of a connection. Does nothing if `admit` has already evicted the connection."""
        if client in self._admitted.get(client.uid, ()):
            self._remove(client)

    def _choose_victim(self, now: float) -> AdmittedClient:
        clients = max(self._admitted.values(), key=len)
        settled = (client for client in reversed(clients) if now - client.since >= SETTLED_SECONDS)
        return next(settled, next(iter(clients)))

    def _remove(self, client: AdmittedClient) -> None:
        clients = self._admitted[client.uid]
        del clients[client]
        if not clients:
            del self._admitted[client.uid]
        self._shares.give_back(client.uid)


def connection_limit() -> int:
    """Returns how many connections this process may serve with its soft limit of descriptors."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return CONNECTIONS
    return max(FEWEST, min(CONNECTIONS, soft - OTHER_DESCRIPTORS - RESERVED))


def pidfd_limit() -> int:
    """Returns the limit of pidfds, which watch client processes: all spare descriptors, but at least `FEWEST`."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(FEWEST, soft - connection_limit() - OTHER_DESCRIPTORS - RESERVED)
