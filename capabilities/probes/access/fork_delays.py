"""Delays `os.fork` in an application that embeds the agent, while a probe runs code during which a fork is unsafe."""

import contextlib
import sys
import threading
import time
from collections.abc import Generator

from ...support.fork_waits import delay_forks
from ...support.timed_waits import wait_for_event


class ForkDelay:
    """Makes `os.fork` wait up to `seconds` while another thread is inside a `critical_section` block.

    Critical sections do not wait for each other. Each instance registers hooks with `os.register_at_fork`. Python
    cannot remove these hooks, so the instance lives as long as the process.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.reset()
        if sys.platform != "win32":
            delay_forks(self._before_fork, after_in_parent=self._after_fork, after_in_child=self.reset)

    def reset(self) -> None:
        """Forgets all running critical sections.

        Called in a forked child, which lacks the threads that would finish them.
        """
        self._forking = threading.RLock()
        """Held during a fork, so that no critical section can begin."""
        self._running: dict[threading.Event, int] = {}
        """For each running critical section: the event that is set when the section ends, and the id of its thread."""
        self._hung: threading.Event | None = None
        """The event of a critical section that seems to hang, because a fork timed out waiting for it.

        Until that section ends, later forks do not wait.
        """

    @contextlib.contextmanager
    def critical_section(self) -> Generator[None]:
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
        """Blocks new critical sections, and waits up to `self.seconds` for the running sections to end."""
        if threading.get_ident() in self._running.copy().values():
            # The forking thread is itself inside a critical section, so waiting would be in vain. This happens under
            # gevent, which starts programs with `os.fork`.
            return
        deadline = time.monotonic() + self.seconds
        if not self._forking.acquire(timeout=self.seconds):
            return
        if self._hung in self._running:  # do not wait again for a critical section that is known to hang
            return
        for finished in self._running.copy():
            if not wait_for_event(finished, deadline - time.monotonic()):
                self._hung = finished
                return

    def _after_fork(self) -> None:
        # The lock is not held if `_before_fork` did not acquire it, or if the hooks were registered during the fork.
        with contextlib.suppress(RuntimeError):
            self._forking.release()


# Delays forks while a probe starts a program. During `subprocess.Popen`, this process holds the write ends of the new
# program's pipes. If a forked worker inherited those ends, `Popen` would not return until the worker exits, and the
# probe would time out. Starting a program takes milliseconds, but can hang if its file is on a dead mount, so a fork
# waits at most 2 s.
#
# Python runs the before-fork hooks in the reverse order of their registration. This delay is created before the one in
# `gpu/nvml_forks`, so its hook runs later. Programs can therefore still start while a fork waits for a slow GPU driver.
PROGRAM_STARTS = ForkDelay(seconds=2.0)
