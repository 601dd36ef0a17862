"""Delays the forks of a program that embeds the agent, while a probe does something that is unsafe to fork in."""

import contextlib
import sys
import threading
import time
from collections.abc import Generator

from ...support.fork_waits import delay_forks


class ForkDelay:
    """Delays forks for up to `seconds` while a step of one kind runs. Steps do not wait for each other.

    A fork hook cannot be removed, so each instance lasts as long as the process.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.reset()
        if sys.platform != "win32":
            delay_forks(self._before_fork, after_in_parent=self._after_fork, after_in_child=self.reset)

    def reset(self) -> None:
        """Forgets all steps. A forked child has none of the threads that would finish them."""
        self._forking = threading.RLock()
        """Held during a fork, so that no step begins."""
        self._running: dict[threading.Event, int] = {}
        """For each running step: the event that is set at its end, and the id of its thread."""
        self._hung: threading.Event | None = None
        """The last step that outlasted a fork's wait. No fork waits while that step runs."""

    @contextlib.contextmanager
    def step(self) -> Generator[None]:
        """Delays the forks of other threads during the block."""
        finished = threading.Event()
        with self._forking:
            self._running[finished] = threading.get_ident()
        try:
            yield
        finally:
            self._running.pop(finished, None)
            finished.set()

    def _before_fork(self) -> None:
        if threading.get_ident() in self._running.copy().values():
            return  # a step must not wait for itself; this happens under gevent, which starts programs by `os.fork`
        deadline = time.monotonic() + self.seconds
        if not self._forking.acquire(timeout=self.seconds) or self._hung in self._running:
            return
        for finished in self._running.copy():
            if not finished.wait(deadline - time.monotonic()):
                self._hung = finished
                return

    def _after_fork(self) -> None:
        with contextlib.suppress(RuntimeError):  # the wait did not get the lock, or this hook was added during the fork
            self._forking.release()


# While `subprocess.Popen` runs, this process holds the write ends of the new program's pipes. If a forked worker
# inherited them, `Popen` would not return until the worker exits, and the probe would time out. A start takes
# milliseconds; the limit is for a program on a dead mount.
#
# Hooks run in the reverse order of their creation. This delay is created first, so a fork that still waits for a slow
# GPU driver does not block the start of programs.
PROGRAM_STARTS = ForkDelay(seconds=2.0)
