"""Avoids a crash of older Python versions at exit, by delaying the exit until each new thread has begun to run.

At its exit, Python frees the state of all daemon threads. Before 3.11.6 and in 3.12.0, a thread that the kernel has not
yet run then reads that state, and the process dies of SIGSEGV or SIGABRT (CPython's gh-108987). Debian 12 has 3.11.2.
It happens on a busy machine, for example when an agent stops while an abandoned detection starts its probes.

Importing this module protects all threads that `threading` starts. To start a thread without `threading`, use
`start_bare_thread` instead of `_thread.start_new_thread`.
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
# Maximum time that the exit waits for new threads. A thread whose start was interrupted may never begin to run.
_WAIT_SECONDS = 1.0
_POLL_SECONDS = 0.001
# Holds one token for each thread that `start_bare_thread` has started, until that thread begins to run.
_starting: set[object] = set()


def start_bare_thread(work: Callable[[], object]) -> None:
    """Runs `work` in a new daemon thread, without importing `threading` and without waiting for the thread to begin.

    Raises RuntimeError if the system cannot start another thread.
    """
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


class _WaitForStartingThreadsAtExit:
    """An object whose destructor waits until all new threads have begun to run.

    `atexit` releases the object only after all exit handlers have run, so the destructor also waits for threads that
    those handlers start.
    """

    def __del__(self) -> None:
        # If `allocate_lock` is not the built-in, gevent or eventlet has replaced threads with greenlets. Only real
        # threads can crash Python at exit, so there is no need to wait. Waiting would even resume the greenlets during
        # shutdown.
        if not isinstance(_thread.allocate_lock, BuiltinFunctionType):
            return
        # Return before reading the clock if no thread is starting, because the program may have mocked the clock.
        if not _is_any_thread_starting():
            return
        # Sleep by timing out on a lock that is already held. `time.sleep` may be patched by gevent or eventlet, and
        # would then resume the program's greenlets during shutdown.
        pause = _thread.allocate_lock()
        pause.acquire()
        deadline = time.monotonic() + _WAIT_SECONDS
        while _is_any_thread_starting() and time.monotonic() < deadline:
            pause.acquire(timeout=_POLL_SECONDS)


if EXIT_CAN_CRASH:
    atexit.register(id, _WaitForStartingThreadsAtExit())  # `id` has no effect; it only makes `atexit` hold the object
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=_starting.clear)
