"""Makes the exit of an old Python wait until each new thread has begun to run. Clients and probes share this module.

At its exit, Python frees the state of all daemon threads. Before 3.11.6 and in 3.12.0, a thread that the kernel has not
yet run then reads that state, and the process dies of SIGSEGV or SIGABRT (CPython's gh-108987). Debian 12 has 3.11.2.
It happens on a busy machine, for example when an agent stops while an abandoned detection starts its probes.

Importing this module is enough for the threads of `threading`. A bare thread is one that `threading` does not know:
start it with `start_bare_thread`, not with `_thread.start_new_thread`.
"""

from __future__ import annotations

import _thread
import atexit
import os
import sys
import time
from collections.abc import Callable
from types import BuiltinFunctionType

EXIT_CAN_CRASH = sys.version_info[:3] < (3, 11, 6) or sys.version_info[:3] == (3, 12, 0)
# Limit of the exit's wait. An interrupted start may leave a thread that never begins.
_WAIT_SECONDS = 1.0
_POLL_SECONDS = 0.001
# One token for each bare thread of this process that has not begun to run.
_starting: set[object] = set()


def start_bare_thread(work: Callable[[], object]) -> None:
    """Starts a daemon thread without importing `threading` or waiting. Raises RuntimeError if no thread is left."""
    token = object()

    def run() -> None:
        _starting.discard(token)
        work()

    _starting.add(token)
    try:
        _thread.start_new_thread(run, ())
    except RuntimeError:
        _starting.discard(token)
        raise


def _is_any_thread_starting() -> bool:
    threading = sys.modules.get("threading")
    if threading and any(thread.ident is None for thread in threading.enumerate()):
        return True
    return bool(_starting)


class _ExitWait:
    """Waits when `atexit` drops it, which is after all exit handlers. Threads may still start while those run."""

    def __del__(self) -> None:
        # gevent and eventlet replace locks and threads. Their greenlets cannot cause the crash, and a wait would run
        # the program's greenlets after its exit handlers.
        if not isinstance(_thread.allocate_lock, BuiltinFunctionType):
            return
        # The usual exit reads no clock, which the program may have replaced with a mock.
        if not _is_any_thread_starting():
            return
        # A held lock serves as the sleep, because those libraries may also replace only `time.sleep`.
        pause = _thread.allocate_lock()
        pause.acquire()
        deadline = time.monotonic() + _WAIT_SECONDS
        while _is_any_thread_starting() and time.monotonic() < deadline:
            pause.acquire(timeout=_POLL_SECONDS)


if EXIT_CAN_CRASH:
    atexit.register(id, _ExitWait())  # `id` has no effect; it only makes `atexit` hold the object
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=_starting.clear)
