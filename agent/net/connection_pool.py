"""A pool that keeps outgoing TCP connections open briefly for reuse, because calls to one node come in bursts.

Opening and closing a connection takes about as long as the rest of a call. `tcp.send_tcp_request` uses the pool, and
identifies connections by their route: the destination, the IPv6 scope id and the source address.
"""

import math
from collections.abc import Hashable

import trio

from .. import forks

# An idle connection is closed after this many seconds. The server's timeout (`tcp.REQUEST_TIMEOUT_SECONDS`) is longer,
# so that the client closes first.
IDLE_TIMEOUT_SECONDS = 2.0
# Maximum number of pooled connections. It is small, because each idle connection uses a local file descriptor and
# counts against the server's connection limit.
MAX_IDLE_CONNECTIONS = 16


class ConnectionPool:
    """Keeps idle outgoing TCP connections for reuse. Connections are kept only while the `run` task is running."""

    def __init__(self) -> None:
        self._idle: dict[trio.SocketStream, tuple[Hashable, float]] = {}
        """Maps each idle connection to its route (destination and source) and its expiry time, oldest first."""
        self._expiry_timer: trio.CancelScope | None = None

    def take_idle_connection(self, route: Hashable) -> trio.SocketStream | None:
        """Removes and returns the most recently used idle connection for `route`, or None. The caller then owns it."""
        stream = next((stream for stream in reversed(self._idle) if self._idle[stream][0] == route), None)
        if stream is not None:
            self._remove_idle_connection(stream)
        return stream

    def put_idle_connection(self, route: Hashable, stream: trio.SocketStream) -> None:
        """Keeps a connection for reuse, or closes it if the pool is full or not running."""
        if self._expiry_timer is None or len(self._idle) >= MAX_IDLE_CONNECTIONS:
            stream.socket.close()
            return
        forks.close_fd_in_children(stream.socket.fileno())
        expires_at = trio.current_time() + IDLE_TIMEOUT_SECONDS
        self._idle[stream] = route, expires_at
        self._expiry_timer.deadline = min(self._expiry_timer.deadline, expires_at)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Closes idle connections as they expire. When cancelled, closes all idle connections."""
        try:
            while True:
                next_expiry = min((expires_at for _, expires_at in self._idle.values()), default=math.inf)
                self._expiry_timer = trio.move_on_at(next_expiry)
                with self._expiry_timer:
                    await trio.sleep_forever()
                self._close_expired_connections(trio.current_time())
        finally:
            self._expiry_timer = None
            self._close_expired_connections(math.inf)

    def _close_expired_connections(self, now: float) -> None:
        expired = [stream for stream, (_, expires_at) in self._idle.items() if expires_at <= now]
        for stream in expired:
            self._remove_idle_connection(stream)
            stream.socket.close()

    def _remove_idle_connection(self, stream: trio.SocketStream) -> None:
        del self._idle[stream]
        forks.unregister_fd(stream.socket.fileno())
