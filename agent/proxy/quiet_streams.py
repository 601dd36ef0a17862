"""The rule for a forgotten browser tab, whose open stream would hold up a worker's drain for an hour. No I/O.

It applies to WebSockets and to event streams from a GET, while a worker with the label `CLOSES_QUIET_STREAMS` drains.
"""

from __future__ import annotations

from collections import deque

# A stream is quiet if it carries fewer bytes than this in that many seconds. Pings and heartbeats stay below the limit,
# whereas tokens, audio and progress reports exceed it.
QUIET_BYTES = 1024
WINDOW_SECONDS = 20.0


class StreamMeter:
    """The recent traffic of one stream. A stream that is younger than the window is never quiet."""

    def __init__(self, opened_at: float) -> None:
        self._samples = deque([(opened_at, 0)])

    def add(self, now: float, total_bytes: int) -> None:
        """Takes the bytes that the stream has carried since it opened. Call it regularly."""
        self._samples.append((now, total_bytes))
        while self._samples[1][0] <= now - WINDOW_SECONDS:
            self._samples.popleft()

    @property
    def is_quiet(self) -> bool:
        (then, bytes_then), (now, bytes_now) = self._samples[0], self._samples[-1]
        return then <= now - WINDOW_SECONDS and bytes_now - bytes_then < QUIET_BYTES
