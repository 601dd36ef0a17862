"""Merges long messages one slice in each turn of the event loop, so that this node answers others in between.

A message of 1 MiB holds up to 26 000 rows. Merging them in one turn takes 0.3 s, plus the time to report the changes.
The node would answer no ping during that time. One hostile push, or a join to a large cluster, would cause this.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Generator

from ..dissemination.broadcast import Broadcast
from ..state.core import Core
from ..state.rate_limits import NewsSource
from ..values.effects import Purpose
from ..values.errors import WireError
from ..wire.item_parser import parse
from ..wire.messages import Items

# Limit of waiting slices in bytes. A node asks for one sync at a time, so only pushes of others can exceed it; further
# messages are refused.
MOST_WAITING_BYTES = 8 << 20


@contextlib.contextmanager
def arriving(core: Core, broadcast: Broadcast, origin: NewsSource) -> Generator[None]:
    """Applies the new-member limits of `origin` to the news that is merged inside the `with` block.

    News from the first sync is not gossiped, because the other members already have it.
    """
    core.admission.origin, broadcast.muted = origin, origin is NewsSource.JOIN
    yield
    core.admission.origin, broadcast.muted = NewsSource.GOSSIP, False


class Job:
    """One long message: its slices, its origin, and what to call after the last slice."""

    __slots__ = ("end", "merge", "origin", "slices")

    def __init__(
        self,
        slices: tuple[bytes, ...],
        origin: NewsSource,
        merge: Callable[[Items, float], object],
        end: Callable[[float], None],
    ) -> None:
        self.slices: deque[bytes] = deque(slices)
        self.origin: NewsSource = origin
        self.merge: Callable[[Items, float], object] = merge
        self.end: Callable[[float], object] = end


class Backlog:
    """The long messages that wait, oldest first."""

    def __init__(self, core: Core, broadcast: Broadcast) -> None:
        self._core = core
        self._broadcast = broadcast
        self._jobs: deque[Job] = deque()
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        return self._bytes >= MOST_WAITING_BYTES

    def add(self, job: Job) -> None:
        """Queues a long message. If the backlog has no room, drops the slices; `job.end` is still called."""
        size = sum(map(len, job.slices))
        if self._bytes + size > MOST_WAITING_BYTES:
            self._core.count("long messages refused")
            job.slices.clear()
        self._jobs.append(job)
        self._bytes += size if job.slices else 0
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
            job.end(now)
        if self._jobs:
            self._core.wake(Purpose.BACKLOG, 0.0)

    def _merge(self, job: Job, piece: bytes, now: float) -> None:
        self._bytes -= len(piece)
        try:
            found = parse(piece, 0)
        except WireError as error:
            self._core.count(f"malformed: {error.path}")
            self._bytes -= sum(map(len, job.slices))
            job.slices.clear()
            return
        with arriving(self._core, self._broadcast, job.origin):
            job.merge(found, now)
