"""Asks NVML for facts that the agent can do without. A call that is missing, fails or hangs loses only its own fact.

A thread for each call would cost more than the calls. So one thread makes them all, and its caller watches it. If a
call hangs, that thread is abandoned and the work begins again, without that function for as long as it hangs.
"""

import _thread
import contextlib
from collections.abc import Callable
from typing import Generic, Protocol, TypeVar

from ...support.thread_starts import start_bare_thread
from ..access.nvml import Nvml, NvmlFault, nvml_call

Answer = TypeVar("Answer")

# Seconds between two checks of the progress. A call that is met twice hangs: these calls take milliseconds.
CALL_SECONDS = 1.0
# Limit of the fresh starts of one piece of work, so that it ends well within the deadline of the whole session.
_ATTEMPTS = 3

# Name of a function that has hung -> the lock that its thread holds until it ends. "" is the work between calls.
_hanging: dict[str, _thread.LockType] = {}


class NvmlCaller(Protocol):
    """Calls a function of NVML. Returns its `NvmlFault` if it fails, and None if it hangs."""

    def __call__(self, name: str, *arguments: object) -> object | None: ...


def run_with_watchdog(nvml: Nvml, work: Callable[[NvmlCaller], Answer]) -> Answer | None:
    """Returns the result of `work` in an open session; None if too many of its calls hang. `work` may be repeated."""
    for _ in range(_ATTEMPTS):
        if not _is_hanging("") and (attempt := _WatchedNvmlThread(nvml, work)).run_and_watch():
            return attempt.answer
    return None


def _is_hanging(name: str) -> bool:
    return name in _hanging and _hanging[name].locked()


class _WatchedNvmlThread(Generic[Answer]):
    def __init__(self, nvml: Nvml, work: Callable[[NvmlCaller], Answer]) -> None:
        self._nvml, self._work = nvml, work
        self._ended = _thread.allocate_lock()
        self._call = 0, ""
        self._is_abandoned = False
        self.answer: Answer | None = None

    def run_and_watch(self) -> bool:
        """Runs the work. Returns False if one of its calls hangs."""
        self._ended.acquire()
        try:
            start_bare_thread(self._run)
        except RuntimeError:
            return True
        seen = -1, ""
        while not self._ended.acquire(timeout=CALL_SECONDS):
            if seen == self._call:
                self._is_abandoned = True
                _hanging[seen[1]] = self._ended
                return False
            seen = self._call
        return True

    def _run(self) -> None:
        try:
            # NVML counts its sessions. With one of its own, a hanging call does not have its handles freed under it.
            with contextlib.suppress(NvmlFault):
                nvml_call(self._nvml, "nvmlInit")
                try:
                    self.answer = self._work(self._call_nvml)
                finally:
                    nvml_call(self._nvml, "nvmlShutdown")
        finally:
            self._ended.release()

    def _call_nvml(self, name: str, *arguments: object) -> object | None:
        if self._is_abandoned or _is_hanging(name):
            return None
        self._call = self._call[0] + 1, name
        try:
            return nvml_call(self._nvml, name, *arguments)
        except NvmlFault as fault:
            return fault
        finally:
            self._call = self._call[0], ""
