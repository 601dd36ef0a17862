"""Keeps the connections of finished calls open for a moment, because calls to one node come in bursts.

Setting a connection up and closing it takes about as long as the rest of a call. `tcp.send_tcp_request` uses it.
"""

import math
from collections.abc import Hashable

import trio

from .. import forks

# Seconds for which an idle connection is kept. The other side waits longer (`tcp.REQUEST_TIMEOUT_SECONDS`), so this
# side closes first.
IDLE_TIMEOUT_SECONDS = 2.0
# Limit of idle connections. Each takes a descriptor here, and a slot at the other side.
MAX_IDLE_CONNECTIONS = 16


class ConnectionPool:
    """Idle connections by their route. It keeps none unless `run` runs."""

    def __init__(self) -> None:
        self._idle: dict[trio.SocketStream, tuple[Hashable, float]] = {}
        """The route and the end of each connection, oldest first."""
        self._expiry_timer: trio.CancelScope | None = None

    def take_idle(self, route: Hashable) -> trio.SocketStream | None:
        """Returns the latest connection of this route, which the caller then owns."""
        stream = next((stream for stream in reversed(self._idle) if self._idle[stream][0] == route), None)
        if stream is not None:
            self._remove(stream)
        return stream

    def put_idle(self, route: Hashable, stream: trio.SocketStream) -> None:
        if self._expiry_timer is None or len(self._idle) >= MAX_IDLE_CONNECTIONS:
            stream.socket.close()
            return
        forks.close_fd_in_children(stream.socket.fileno())
        until = trio.current_time() + IDLE_TIMEOUT_SECONDS
        self._idle[stream] = route, until
        self._expiry_timer.deadline = min(self._expiry_timer.deadline, until)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Closes the connections whose time is over, and all at the end."""
        try:
            while True:
                self._expiry_timer = trio.move_on_at(min((until for _, until in self._idle.values()), default=math.inf))
                with self._expiry_timer:
                    await trio.sleep_forever()
                self._close_expired(trio.current_time())
        finally:
            self._expiry_timer = None
            self._close_expired(math.inf)

    def _close_expired(self, now: float) -> None:
        for stream in [stream for stream, (_, until) in self._idle.items() if until <= now]:
            self._remove(stream)
            stream.socket.close()

    def _remove(self, stream: trio.SocketStream) -> None:
        del self._idle[stream]
        forks.unregister_fd(stream.socket.fileno())
