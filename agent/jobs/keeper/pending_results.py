"""Tells a node's agent about results of `--fetch` that have yet to leave, so that a drain waits for them.

They travel after the claim's release. The agent counts them as stalled once the reports stop.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Generator

from ....capabilities.support.timed_waits import wait_for_event
from ...client.client import Client
from ...client.process_reports import ProcessReporter
from ...errors import TryAgain
from ..system.events import start_daemon_thread

_AGENT_TIMEOUT_SECONDS = 2.0
_REPORT_SECONDS = 3.0


class PendingResults:
    """The results in a job's `folder`. Without the agent's `socket`, nothing is reported. Errors are ignored."""

    def __init__(self, socket: str, folder: bytes) -> None:
        self._socket = socket
        self._key = os.fsdecode(os.path.basename(folder))
        self._next_report_at = 0.0

    def report(self, *, is_over: bool = False) -> None:
        """Says that they are making progress, or no longer wait. It may be called for each block."""
        if self._socket and (is_over or time.monotonic() >= self._next_report_at):
            with Client(self._socket, _AGENT_TIMEOUT_SECONDS) as agent:
                ProcessReporter(agent, "results", self._key).send(is_over=is_over)
            self._next_report_at = time.monotonic() + _REPORT_SECONDS

    @contextlib.contextmanager
    def in_progress(self) -> Generator[None]:
        """Reports progress now, and for as long as the block runs."""
        is_done = threading.Event()

        def keep_reporting() -> None:
            while not wait_for_event(is_done, _REPORT_SECONDS):
                self.report()

        self.report()
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(TryAgain):
                if self._socket:
                    stack.callback(start_daemon_thread(keep_reporting).join)
            stack.callback(is_done.set)
            yield
