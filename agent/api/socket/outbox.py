"""The send buffer of one client.

Data is sent at once if the socket accepts it; otherwise it is buffered. Each `BaseConnection` has an `Outbox`.
"""

from __future__ import annotations

import socket
from collections import deque

import trio

from ...callers.shares import Hold

# Limit of buffered bytes, so that a slow reader cannot fill the memory. Above it, its requests and streams wait.
HELD_BYTES = 1 << 20
# Seconds after which a client that reads nothing is disconnected, and its buffer dropped.
STALLED_SECONDS = 60.0


class Outbox:
    """The sending side of one non-blocking socket.

    `put` never waits, so await `wait_for_space` between answers. `held` charges buffered bytes to the user's share. The
    `connection` scope is cancelled when the client is gone, reads nothing, or exceeds that share; then call `close`.
    """

    def __init__(self, sock: socket.socket, held: Hold, connection: trio.CancelScope) -> None:
        self._sock = sock
        self._connection = connection
        self.has_stalled: bool = False
        self._queue: deque[memoryview] = deque()
        self._held = held
        self._filled = trio.Event()
        self._waiting = trio.lowlevel.ParkingLot()

    @property
    def full(self) -> bool:
        return self._held.amount >= HELD_BYTES

    def put(self, frame: bytes) -> None:
        rest = memoryview(frame)
        if not self._queue:
            rest = rest[self._send(rest) :]
        if not rest:
            return
        if not self._held.resize(self._held.amount + len(rest)):
            self._connection.cancel()
            return
        self._queue.append(rest)
        self._filled.set()

    async def send(self, frame: bytes) -> None:
        """Puts one frame of a long answer, lets other tasks run, and waits if the client does not read."""
        self.put(frame)
        await trio.lowlevel.checkpoint()
        await self.wait_for_space()

    def close(self) -> None:
        """Drops the buffer."""
        self._queue.clear()
        self._held.resize(0)

    async def wait_for_space(self) -> None:
        """Waits until less than `HELD_BYTES` are buffered."""
        while self.full:
            await self._waiting.park()

    async def drained(self) -> None:
        """Waits until the buffer is empty, because a client that sends no more may still read."""
        while self._queue:
            await self._waiting.park()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Writes the buffer until cancelled."""
        while True:
            await self._filled.wait()
            self._filled = trio.Event()
            while self._queue:
                with trio.move_on_after(STALLED_SECONDS) as stalled:
                    await trio.lowlevel.wait_writable(self._sock)
                if stalled.cancelled_caught:
                    self.has_stalled = True
                    self._connection.cancel()
                    return
                self._flush()

    def _flush(self) -> None:
        first = self._queue[0]
        sent = self._send(first)
        self._held.resize(self._held.amount - sent)
        if sent == len(first):
            self._queue.popleft()
        else:
            self._queue[0] = first[sent:]
        self._waiting.unpark_all()

    def _send(self, data: memoryview) -> int:
        try:
            return self._sock.send(data)
        except BlockingIOError:
            return 0
        except OSError:
            self._connection.cancel()
            return len(data)
