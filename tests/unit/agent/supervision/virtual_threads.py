"""Runs real threads in virtual time, so that tests of threaded code are fast and deterministic.

Only one thread runs at a time. When all threads are waiting, the clock jumps to the earliest timeout.
"""

import contextlib
import math
import queue
import threading
from typing import NamedTuple

import pytest

# A test that is still waiting after this many seconds of virtual time is considered hung, and fails.
_HANG_TIMEOUT_SECONDS = 1500


class _WaitingThread(NamedTuple):
    """A blocked thread, with the condition and the deadline that wake it.

    The thread blocks on the semaphore `gate`. It is woken when the predicate `holds` returns true, or when the virtual
    clock reaches `until`.
    """

    gate: object
    holds: object
    until: float


class _TestEnded(BaseException):
    """Raised inside a thread that is still waiting when its test ends, to make the thread exit."""


class VirtualThreads:
    """Stands in for the modules `time` and `threading`, so that tests of threaded code are fast and deterministic.

    Only one thread runs at a time. When all threads are waiting, a virtual clock jumps to the earliest timeout.

    The attribute `errors` collects the uncaught exceptions of the threads.
    """

    def __init__(self):
        self.now = 0.0
        self.errors = []
        self.threads = []
        self._waiters = []
        self._is_closed = False

    def monotonic(self):
        return self.now

    def time(self):
        return 1_000_000 + self.now

    def sleep(self, seconds):
        self.wait(bool, seconds)

    def wait(self, holds, seconds=None):
        """Lets other threads run until the predicate `holds` is true or `seconds` have passed. Returns `holds()`."""
        if not (holds() or self._is_closed):
            gate = self._register_waiting_thread(holds, math.inf if seconds is None else seconds)
            self._wake_next_thread()
            gate.acquire()
        if self._is_closed:
            raise _TestEnded
        if self.now >= _HANG_TIMEOUT_SECONDS and threading.current_thread() not in self.threads:
            pytest.fail("it waits for ever")
        return holds()

    def close(self):
        """Stops all remaining threads, and fails the test if any thread has raised an exception."""
        self._is_closed = True
        for waiter in self._waiters:
            waiter.gate.release()
        for thread in self.threads:
            threading.Thread.join(thread)
        assert not self.errors

    def _register_waiting_thread(self, predicate, seconds):
        """Registers a thread as waiting until `predicate()` is true, for at most `seconds`.

        Returns the semaphore on which that thread must block.
        """
        gate = threading.Semaphore(0)
        # Limit how long the test's main thread can wait. If the test hangs, that thread then wakes up and fails the
        # test.
        is_test_thread = threading.current_thread() not in self.threads
        latest_wake_time = _HANG_TIMEOUT_SECONDS if is_test_thread else math.inf
        self._waiters.append(_WaitingThread(gate, predicate, min(self.now + seconds, latest_wake_time)))
        return gate

    def _wake_next_thread(self):
        """Wakes the first waiting thread whose condition is true.

        If no condition is true, advances the clock to the earliest timeout, and wakes the thread that has this timeout.
        """
        waiter = next((candidate for candidate in self._waiters if candidate.holds()), None)
        if waiter is None:
            waiter = min(self._waiters, key=lambda candidate: candidate.until)
            self.now = max(self.now, waiter.until)
        self._waiters.remove(waiter)
        waiter.gate.release()

    def Thread(self, target, name=""):  # noqa: N802 - replaces JoinableThread
        """Stands in for `JoinableThread`: returns an unstarted thread that will call `target` in virtual time.

        The threads take turns, which makes tests deterministic. This thread runs only while all others wait, and hands
        over to the next thread when it finishes.
        """
        clock = self

        class Thread(threading.Thread):
            is_done = False

            def start(self):
                # Queue the new thread as ready to run. It blocks on this semaphore until the clock gives it a turn.
                self.gate = clock._register_waiting_thread(lambda: True, 0)
                clock.threads.append(self)
                super().start()

            def run(self):
                self.gate.acquire()
                try:
                    with contextlib.suppress(_TestEnded):
                        target()
                except Exception as error:  # noqa: BLE001 - `VirtualThreads.close` fails the test for this error
                    clock.errors.append(error)
                self.is_done = True
                if not clock._is_closed:
                    clock._wake_next_thread()

            def is_alive(self):
                return not self.is_done

            def join(self, timeout=None):
                clock.wait(lambda: self.is_done, timeout)

            join_within = join

        return Thread(name=name, daemon=True)

    def Condition(self):  # noqa: N802 - replaces threading.Condition
        """Returns a condition variable that waits in virtual time. It needs no lock, as only one thread runs."""
        clock = self

        class Condition(contextlib.nullcontext):
            notices = 0

            def notify_all(self):
                self.notices += 1

            def wait(self, timeout=None):
                clock.wait(lambda before=self.notices: self.notices > before, timeout)

        return Condition()

    def Queue(self):  # noqa: N802 - replaces TimedQueue
        """Returns a queue whose `get_within` waits in virtual time."""
        clock = self

        class Queue(queue.SimpleQueue):
            def get_within(self, timeout):
                clock.wait(lambda: not self.empty(), timeout)
                return self.get(block=False)

        return Queue()
