"""The send buffer of one client.

Data is sent at once if the socket accepts it; otherwise it is buffered. Each `BaseConnection` has an `Outbox`.
"""

from __future__ import annotations

import socket
from collections import deque

import trio

from ...callers.shares import UserAllocation

# Size in bytes at which a client's send buffer counts as full. The client's requests and streams then wait, so that a
# slow reader cannot fill the agent's memory.
HELD_BYTES = 1 << 20
# Seconds after which a client that reads nothing is disconnected, and its send buffer is dropped.
STALL_TIMEOUT_SECONDS = 60.0


class Outbox:
    """The send buffer of one non-blocking client socket.

    `send_or_buffer` never waits, so await `wait_for_space` between responses. Buffered bytes are charged to the user's
    memory quota.

    The buffer cancels the connection's scope if the client disconnects, stops reading, or exceeds the quota. Call
    `close` afterwards.
    """

    def __init__(self, sock: socket.socket, memory_account: UserAllocation, connection_scope: trio.CancelScope) -> None:
        self._sock = sock
        self._connection_scope = connection_scope
        self.has_stalled: bool = False
        self._queue: deque[memoryview] = deque()
        self._memory_account = memory_account
        self._has_data = trio.Event()
        self._waiting_tasks = trio.lowlevel.ParkingLot()

    @property
    def is_full(self) -> bool:
        return self._memory_account.amount >= HELD_BYTES

    def send_or_buffer(self, frame: bytes) -> None:
        """Sends as much of the frame as the socket accepts now, and buffers the rest. Never waits."""
        unsent = memoryview(frame)
        if not self._queue:
            unsent = unsent[self._send_nonblocking(unsent) :]
        if not unsent:
            return
        if not self._memory_account.resize(self._memory_account.amount + len(unsent)):
            self._connection_scope.cancel()
            return
        self._queue.append(unsent)
        self._has_data.set()

    async def send(self, frame: bytes) -> None:
        """Sends or buffers one frame, lets other tasks run, and then waits while the send buffer is full."""
        self.send_or_buffer(frame)
        await trio.lowlevel.checkpoint()
        await self.wait_for_space()

    def close(self) -> None:
        """Discards the unsent data, and returns its memory to the user's quota."""
        self._queue.clear()
        self._memory_account.resize(0)

    async def wait_for_space(self) -> None:
        """Waits until the send buffer is no longer full."""
        while self.is_full:
            await self._waiting_tasks.park()

    async def wait_until_drained(self) -> None:
        """Waits until all buffered data is sent. A client that has stopped sending may still read its responses."""
        while self._queue:
            await self._waiting_tasks.park()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Writes buffered data to the socket until cancelled. Disconnects a client that stops reading."""
        while True:
            await self._has_data.wait()
            self._has_data = trio.Event()
            while self._queue:
                with trio.move_on_after(STALL_TIMEOUT_SECONDS) as stalled:
                    await trio.lowlevel.wait_writable(self._sock)
                if stalled.cancelled_caught:
                    self.has_stalled = True
                    self._connection_scope.cancel()
                    return
                self._send_oldest_chunk()

    def _send_oldest_chunk(self) -> None:
        first = self._queue[0]
        sent = self._send_nonblocking(first)
        self._memory_account.resize(self._memory_account.amount - sent)
        if sent == len(first):
            self._queue.popleft()
        else:
            self._queue[0] = first[sent:]
        self._waiting_tasks.unpark_all()

    def _send_nonblocking(self, data: memoryview) -> int:
        """Sends data without blocking, and returns the number of bytes sent.

        If the socket is broken, cancels the connection and reports all bytes as sent.
        """
        try:
            return self._sock.send(data)
        except BlockingIOError:
            return 0
        except OSError:
            self._connection_scope.cancel()
            return len(data)
