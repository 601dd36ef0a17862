"""Timed waits between threads that follow the monotonic clock, so that a step of the wall clock does not affect them.

A Python that was built for an old C library, such as conda-forge's, times `Event.wait`, `Thread.join`, `Queue.get` and
all other waits for a lock by the wall clock. A step forward ends them at once, and a step back prolongs them. Boards
without a clock step it at each boot, and virtual machines at each resume.

So a thread waits here in `poll`, on an eventfd that `Condition.notify` writes to. Waking it is immediate, nothing
polls, and the events and conditions remain those of `threading`. A timer thread would save the descriptor, but a
process may be at its limit of threads, and a fork would lose that thread.

Waits without a timeout, `time.sleep`, `select` and `Popen.wait` need none of this. tests/docs/test_timed_waits.py
refuses all other timed waits. Each `timeout_s` here may be negative, and None or infinity mean no limit.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from queue import Empty
from types import BuiltinFunctionType
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from concurrent.futures import Future

# ruff: noqa: SLF001 - `Condition` has no public way to add a waiter, and `Event` none to reach its condition

# The longest single call of `poll`, in seconds. It takes the milliseconds as a C int.
_MAX_POLL_SECONDS = 1e6


class _AnyEvent(Protocol):
    def is_set(self) -> bool: ...
    def wait(self, timeout: float | None = None) -> bool: ...


def wait_for_event(event: _AnyEvent, timeout_s: float | None) -> bool:
    """Waits like `event.wait(timeout_s)`. Returns False after the timeout."""
    condition: threading.Condition | None = getattr(event, "_cond", None)
    if condition is None:  # gevent has replaced the class, and times its waits by the monotonic clock
        return event.wait(None if timeout_s == math.inf else timeout_s)
    with condition:
        return event.is_set() or wait_for_notify(condition, timeout_s)


def wait_for_future(future: Future[Any], timeout_s: float | None) -> bool:
    """Waits until the future is done or cancelled. Returns False after the timeout."""
    condition: threading.Condition = future._condition  # pyright: ignore[reportPrivateUsage]
    with condition:
        return wait_until(condition, future.done, timeout_s)


def wait_until[T](condition: threading.Condition, predicate: Callable[[], T], timeout_s: float | None) -> T:
    """Waits like `condition.wait_for(predicate, timeout_s)`, and returns the predicate's last result."""
    deadline = math.inf if timeout_s is None else time.monotonic() + timeout_s
    while not (result := predicate()) and (remaining_s := deadline - time.monotonic()) > 0:
        wait_for_notify(condition, remaining_s)
    return result


def wait_for_notify(condition: threading.Condition, timeout_s: float | None) -> bool:
    """Waits like `condition.wait(timeout_s)`, so the caller must hold its lock. Returns False after the timeout."""
    if timeout_s is None or timeout_s >= threading.TIMEOUT_MAX:
        return condition.wait()
    waiter = _open_waiter() if timeout_s > 0 else None
    if waiter is None:
        return condition.wait(timeout_s)

    # These are the steps of `Condition.wait`, with a descriptor in place of the waiter's lock.
    internals: Any = condition
    internals._waiters.append(waiter)
    lock_state = internals._release_save()
    try:
        waiter.wait(timeout_s)
    finally:
        internals._acquire_restore(lock_state)
        # A notifier holds the condition's lock, so none can be about to write to the descriptor.
        with contextlib.suppress(ValueError):
            internals._waiters.remove(waiter)
        waiter.close()
    return waiter.is_notified


class JoinableThread(threading.Thread):
    """A thread whose end can be awaited with a timeout."""

    def __init__(self, work: Callable[[], object], *, name: str | None = None, daemon: bool = True) -> None:
        super().__init__(target=work, name=name, daemon=daemon)
        self._has_returned = threading.Event()

    def run(self) -> None:
        try:
            super().run()
        finally:
            self._has_returned.set()

    def join_within(self, timeout_s: float) -> None:
        """Waits like `join(timeout_s)`."""
        deadline = time.monotonic() + timeout_s
        if self.is_alive() and wait_for_event(self._has_returned, timeout_s):
            # The thread has only its exit left. Wait for that too, so that the caller no longer finds it alive.
            self.join(min(deadline - time.monotonic(), threading.TIMEOUT_MAX))


class TimedQueue[T]:
    """An unbounded queue between threads, like `queue.SimpleQueue`."""

    def __init__(self) -> None:
        self._items = deque[T]()
        self._changed = threading.Condition()

    def put(self, item: T) -> None:
        with self._changed:
            self._items.append(item)
            self._changed.notify_all()

    def empty(self) -> bool:
        return not self._items

    def get_within(self, timeout_s: float | None) -> T:
        """Removes and returns the oldest item. Raises `queue.Empty` if there is none by the timeout."""
        with self._changed:
            if not wait_until(self._changed, lambda: self._items, timeout_s):
                raise Empty
            return self._items.popleft()


class _DescriptorWaiter:
    """An entry in a condition's list of waiters, for one wait."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.is_notified = False
        _open_waiters.add(self)

    def release(self) -> None:
        """Wakes the waiting thread. `Condition.notify` calls this, as it would on a waiter's lock."""
        self.is_notified = True
        if self in _open_waiters:
            os.eventfd_write(self._descriptor, 1)

    def wait(self, timeout_s: float) -> None:
        poller = select.poll()
        poller.register(self._descriptor, select.POLLIN)
        while timeout_s > 0 and not poller.poll(1000 * min(timeout_s, _MAX_POLL_SECONDS)):
            timeout_s -= _MAX_POLL_SECONDS

    def close(self) -> None:
        if self in _open_waiters:
            _open_waiters.remove(self)
            os.close(self._descriptor)


_open_waiters: set[_DescriptorWaiter] = set()


def _open_waiter() -> _DescriptorWaiter | None:
    """Returns a new waiter, or None where Python's own wait must serve."""
    # Only Linux has both the fault and eventfd. gevent and eventlet replace `poll` or the locks. Their locks follow the
    # monotonic clock, and a real `poll` would block all their other threads.
    is_poll_real = isinstance(getattr(select, "poll", None), BuiltinFunctionType)
    if sys.platform != "linux" or not is_poll_real or threading.Lock.__module__ != "_thread":
        return None
    try:
        return _DescriptorWaiter(os.eventfd(0))
    except OSError:  # the process is out of descriptors, which must not end the thread that waits
        return None


def _close_inherited_waiters() -> None:
    """Keeps a forked child from waking its parent's threads, or from writing to a number that it has reused."""
    for waiter in tuple(_open_waiters):
        with contextlib.suppress(OSError):
            waiter.close()


if sys.platform == "linux":
    os.register_at_fork(after_in_child=_close_inherited_waiters)
