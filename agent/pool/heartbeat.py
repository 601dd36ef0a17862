"""Reports the slots without a health function as healthy, for as long as their process and their event loop run.

One thread does that for all of a member's slots. A check for each would take most of an idle member's CPU time.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Generator
from concurrent.futures import wait
from functools import partial

from ...capabilities.support.timed_waits import wait_for_event
from ..client.loops.in_thread import start_in_thread
from ..client.loops.interface import EventLoop
from ..client.methods.any_client import AnyClient
from ..errors import ShoalError
from ..protocol.worker_health import CHECK_SECONDS

# After this many seconds, the remaining reports are sent together. One by one, a slow agent would get the last so late
# that it finds those slots silent.
_SERIAL_SECONDS = 0.5


class Heartbeat:
    """The reports for one member of the pool `name`. `loop` runs its slots, and is None if threads do."""

    def __init__(self, client: AnyClient, name: str, loop: EventLoop | None) -> None:
        self._client, self._name, self._loop = client, name, loop
        self._instances: set[str] = set()

    @contextlib.contextmanager
    def covering(self, instance: str) -> Generator[None]:
        self._instances.add(instance)
        try:
            yield
        finally:
            self._instances.remove(instance)

    def run(self, stopped: threading.Event) -> None:
        while not wait_for_event(stopped, CHECK_SECONDS):
            if self._instances and self._wait_for_loop(stopped):
                self._report_all()

    def _report_all(self) -> None:
        waiting, serial_until = list(self._instances), time.monotonic() + _SERIAL_SECONDS
        while waiting:
            self._report(waiting.pop())
            if time.monotonic() >= serial_until:
                break
        wait([start_in_thread("shoal-health", partial(self._report, instance)) for instance in waiting])

    def _report(self, instance: str) -> None:
        # The agent may be restarting, or have withdrawn the slot.
        with contextlib.suppress(ShoalError):
            self._client.call("report_health", {"runtime": self._name, "instance": instance})

    def _wait_for_loop(self, stopped: threading.Event) -> bool:
        """Returns True once the event loop has had a turn, however late."""
        if self._loop is None:
            return True
        has_run = threading.Event()
        self._loop.call_soon(has_run.set)
        while not wait_for_event(has_run, CHECK_SECONDS):
            if stopped.is_set():
                return False
        return True
