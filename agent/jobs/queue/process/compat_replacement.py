"""Replaces a queue of an older release. The store has all its jobs, and their keepers outlive it.

A client decides, and starts the successor. That one ends the old queue when its own code is loaded. So a successor that
cannot start ends nothing, and no waiting client of the old release is faster at starting the next queue.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from typing import TYPE_CHECKING

from ....errors import StateInUse
from ..files import connect_to_queue, peer_pid
from ..runner_links import ssh_agent_started_at
from .inheritance import read_process_limits, should_replace_for_limits

if TYPE_CHECKING:
    from .lock import QueueLock

# Limit in seconds for the end of the old queue, which looks for signals once a second.
_END_SECONDS = 15.0
_POLL_SECONDS = 0.01


def should_replace_older_queue(pid: int, *, is_needed: bool) -> bool:
    """Returns True if this process should replace the older queue `pid`. `is_needed`: it has refused our request.

    A queue that was started in a container would end with it. And without need, the waiting jobs must not get a queue
    with tighter limits, or one that lacks the ssh agent to open the links again.
    """
    if sys.platform != "linux":
        return is_needed
    try:
        queue, own = read_process_limits(pid), read_process_limits()
        with open(f"/proc/{pid}/environ", "rb") as file:
            has_had_keys = b"\0SSH_AUTH_SOCK=" in b"\0" + file.read()
    except OSError:
        return False
    if queue.namespaces != own.namespaces:
        return False
    can_log_in = bool(ssh_agent_started_at(os.environb)) or not has_had_keys
    return is_needed or (can_log_in and not should_replace_for_limits(own, queue))


def stop_queue_and_take_lock(pid: int, directory: str, lock: QueueLock) -> None:
    """Ends the queue `pid`, and takes its lock. Raises StateInUse if it stays, or if another successor was faster."""
    if _listener_pid(directory) == pid:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    give_up = time.monotonic() + _END_SECONDS
    while True:
        try:
            return lock.acquire()
        except StateInUse:
            if time.monotonic() > give_up or _listener_pid(directory) not in (0, pid):
                raise
        time.sleep(_POLL_SECONDS)


def _listener_pid(directory: str) -> int:
    with contextlib.suppress(OSError), connect_to_queue(directory) as connection:
        return peer_pid(connection)
    return 0
