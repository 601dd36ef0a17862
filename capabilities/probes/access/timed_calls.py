"""Runs probes in parallel threads, each with a deadline.

A thread that hangs in the kernel (a dead mount, a broken GPU) cannot be ended. It is abandoned, and the same work is
not started again while it hangs. That thread must not prevent the process from exiting. `threading.Thread` also waits
for each thread to start, which takes longer than the probes. So this module uses low-level threads with a lock each.
"""

import _thread
import time
from collections.abc import Callable, Mapping
from typing import Generic, TypeVar

import attrs

from ...support.thread_starts import start_bare_thread
from .reader import describe_error

Answer = TypeVar("Answer")

# Name of a job that timed out -> the lock that the job's thread holds until it ends.
_hanging: dict[str, _thread.LockType] = {}


@attrs.frozen
class TimedCall(Generic[Answer]):
    """A function to run, and its time limit in seconds."""

    function: Callable[[], Answer]
    timeout_s: float


@attrs.frozen
class CallOutcome(Generic[Answer]):
    """Outcome of one job: its result, or the reason and errno of its failure, and its duration in seconds."""

    result: Answer | None
    problem: str | None
    seconds: float
    error_number: int | None = None


def run_in_threads(calls: Mapping[str, TimedCall[Answer]]) -> dict[str, CallOutcome[Answer]]:
    """Runs all jobs in parallel. Returns when each job has ended or exceeded its time limit; never raises.

    Names are global to the process: a job is not started while an earlier job of the same name still hangs.
    """
    started = time.monotonic()
    runners = {name: _CallThread(work, name) for name, work in calls.items()}
    return {name: runner.wait_for_outcome(started + calls[name].timeout_s) for name, runner in runners.items()}


def run_in_thread(name: str, function: Callable[[], Answer], timeout_s: float) -> CallOutcome[Answer]:
    """Runs one function in a thread, and waits at most `timeout_s` for its outcome."""
    return run_in_threads({name: TimedCall(function, timeout_s)})[name]


class _CallThread(Generic[Answer]):
    """Runs one job in a thread. The lock `_ended` is held until the thread has stored the outcome."""

    def __init__(self, work: TimedCall[Answer], name: str) -> None:
        self._work = work
        self._name = name
        self._outcome: CallOutcome[Answer] | None = None
        self._ended = _thread.allocate_lock()
        before = _hanging.get(name)
        if before is not None and before.locked():
            self._outcome = CallOutcome(None, "skipped, because an earlier attempt still hangs", 0.0)
            return
        self._ended.acquire()
        try:
            start_bare_thread(self._run)
        except RuntimeError as error:
            self._outcome = CallOutcome(None, f"cannot start a thread: {error}", 0.0)
            self._ended.release()

    def _run(self) -> None:
        started = time.monotonic()
        try:
            self._outcome = CallOutcome(self._work.function(), None, time.monotonic() - started)
        except Exception as error:  # noqa: BLE001 - a probe's fault is a warning, never a crash
            number = error.errno if isinstance(error, OSError) else None
            self._outcome = CallOutcome(None, describe_error(error), time.monotonic() - started, number)
        finally:
            self._ended.release()

    def wait_for_outcome(self, deadline: float) -> CallOutcome[Answer]:
        if self._ended.acquire(timeout=max(0.0, deadline - time.monotonic())):
            self._ended.release()
        else:
            _hanging[self._name] = self._ended
        return self._outcome or CallOutcome(None, f"no answer within {self._work.timeout_s:g} s", self._work.timeout_s)
