"""Merges long messages one slice in each turn of the event loop, so that this node answers others in between.

A message of 1 MiB holds about 27 000 rows. Merging them in one turn takes 0.3 s, plus the time to report the changes.
The node would answer no ping during that time. One hostile push, or a join to a large cluster, would cause this.

`message_merger` and `sync/stream_sync` add the messages; `engine/dispatch` passes in the timer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from ..state.core import Core
from ..state.rate_limits import NewsSource
from ..values.effects import Purpose
from ..values.errors import WireError
from ..wire.item_parser import parse
from ..wire.messages import Items

# Limit of waiting slices in bytes. A node asks for one sync at a time, so only pushes of others can exceed it; further
# messages are refused.
MAX_WAITING_BYTES = 8 << 20


class _Job(NamedTuple):
    """One long message: its remaining slices, and the arguments of `Backlog.add`."""

    slices: deque[bytes]
    origin: NewsSource
    merge: Callable[[Items, float], object]
    end: Callable[[float], None] | None


class Backlog:
    """The long messages that wait, oldest first."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._jobs: deque[_Job] = deque()
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        return self._bytes >= MAX_WAITING_BYTES

    def add(
        self,
        slices: tuple[bytes, ...],
        origin: NewsSource,
        merge: Callable[[Items, float], object],
        end: Callable[[float], None] | None = None,
    ) -> None:
        """Queues a long message: calls `merge` for each slice in a later turn, and `end` after the last one.

        If the backlog has no room, the slices are dropped; `end` is still called.
        """
        size = sum(map(len, slices))
        if self._bytes + size > MAX_WAITING_BYTES:
            self._core.count("long messages refused")
            slices, size = (), 0
        self._jobs.append(_Job(deque(slices), origin, merge, end))
        self._bytes += size
        if len(self._jobs) == 1:
            self._core.wake(Purpose.BACKLOG, 0.0)

    def next_slice(self, now: float) -> None:
        """Merges one slice of the oldest message, and ends the message after its last slice."""
        if not self._jobs:
            return
        job = self._jobs[0]
        if job.slices:
            self._merge(job, job.slices.popleft(), now)
        if not job.slices:
            self._jobs.popleft()
            if job.end is not None:
                job.end(now)
        if self._jobs:
            self._core.wake(Purpose.BACKLOG, 0.0)

    def _merge(self, job: _Job, piece: bytes, now: float) -> None:
        self._bytes -= len(piece)
        try:
            items = parse(piece, 0)
        except WireError as error:
            self._core.count(f"malformed: {error.path}")
            self._bytes -= sum(map(len, job.slices))
            job.slices.clear()
            return
        with self._core.admission.news_from(job.origin):
            job.merge(items, now)
