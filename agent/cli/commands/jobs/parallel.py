"""Asks many queues or nodes at once. `concurrent.futures` would do, but is slow to import."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from ....jobs.system.events import start_daemon_thread

# Each thread uses file descriptors for a database, the agent or ssh.
_MAX_THREADS = 64


def call_for_each[T](call: Callable[[T], object], items: Sequence[T], timeout_s: float) -> None:
    """Calls the function for each item, in their order and in several threads. At the timeout, it abandons the rest."""
    deadline = time.monotonic() + timeout_s
    remaining = iter(items)

    def call_until_deadline() -> None:
        for item in remaining:
            if time.monotonic() >= deadline:
                return
            call(item)

    for thread in [start_daemon_thread(call_until_deadline) for _ in items[:_MAX_THREADS]]:
        thread.join_within(deadline - time.monotonic())
