"""`CallQueue`: limits the renewals and releases that this agent sends to one node at a time.

Without it, a restart makes thousands of them at once. Most then time out, and their retries keep the node overloaded
until the leases end.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import math
from collections.abc import Generator

import trio

# Limit of running calls. More would not be answered sooner, and a node serves only 64 connections of all its peers.
AT_ONCE = 8


class CallQueue:
    """The calls to one node. The one with the earliest deadline is next."""

    def __init__(self) -> None:
        self._running = 0
        self._waiting: list[tuple[float, int, trio.Event]] = []
        """A heap. An entry whose event is set has had its turn, or has given up."""
        self._numbers = itertools.count()

    @contextlib.contextmanager
    def entered(self, deadline: float) -> Generator[trio.Event]:
        """Yields an event that is set when the call may start. Its turn lasts until the end of the block."""
        turn = trio.Event()
        try:
            self._push(deadline, turn)
            yield turn
        finally:
            if turn.is_set():
                self._running -= 1
            turn.set()
            self._start_next()

    def hurry(self, turn: trio.Event) -> None:
        """Moves a waiting call to the front."""
        self._push(-math.inf, turn)

    def _push(self, deadline: float, turn: trio.Event) -> None:
        heapq.heappush(self._waiting, (deadline, next(self._numbers), turn))
        self._start_next()

    def _start_next(self) -> None:
        while self._waiting and self._running < AT_ONCE:
            if not (turn := heapq.heappop(self._waiting)[2]).is_set():
                self._running += 1
                turn.set()
