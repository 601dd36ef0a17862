"""Keeps the connections of finished calls open for a moment, because calls to one node come in bursts.

Setting a connection up and closing it takes about as long as the rest of a call. `tcp.ask` uses it.
"""

import math
from collections.abc import Hashable

import trio

from .. import forks

# Seconds for which an idle connection is kept. The other side waits longer (`tcp.SERVE_SECONDS`), so this side
# closes first.
KEPT_SECONDS = 2.0
# Limit of idle connections. Each takes a descriptor here, and a slot at the other side.
MAX_KEPT = 16


class KeptStreams:
    """Idle connections by their route. It keeps none unless `run` runs."""

    def __init__(self) -> None:
        self._idle: dict[trio.SocketStream, tuple[Hashable, float]] = {}
        """The route and the end of each connection, oldest first."""
        self._pause: trio.CancelScope | None = None

    def take(self, route: Hashable) -> trio.SocketStream | None:
        """Returns the latest connection of this route, which the caller then owns."""
        stream = next((stream for stream in reversed(self._idle) if self._idle[stream][0] == route), None)
        if stream is not None:
            self._remove(stream)
        return stream

    def keep(self, route: Hashable, stream: trio.SocketStream) -> None:
        if self._pause is None or len(self._idle) >= MAX_KEPT:
            stream.socket.close()
            return
        forks.close_fd_in_children(stream.socket.fileno())
        until = trio.current_time() + KEPT_SECONDS
        self._idle[stream] = route, until
        self._pause.deadline = min(self._pause.deadline, until)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Closes the connections whose time is over, and all at the end."""
        try:
            while True:
                self._pause = trio.move_on_at(min((until for _, until in self._idle.values()), default=math.inf))
                with self._pause:
                    await trio.sleep_forever()
                self._close(trio.current_time())
        finally:
            self._pause = None
            self._close(math.inf)

    def _close(self, now: float) -> None:
        for stream in [stream for stream, (_, until) in self._idle.items() if until <= now]:
            self._remove(stream)
            stream.socket.close()

    def _remove(self, stream: trio.SocketStream) -> None:
        del self._idle[stream]
        forks.unregister_fd(stream.socket.fileno())
