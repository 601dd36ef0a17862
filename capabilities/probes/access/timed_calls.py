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
from .reader import reason

Answer = TypeVar("Answer")

# Name of a job that timed out -> the lock that the job's thread holds until it ends.
_hanging: dict[str, _thread.LockType] = {}


@attrs.frozen
class Work(Generic[Answer]):
    """A function to run, and its time limit in seconds."""

    run: Callable[[], Answer]
    seconds: float


@attrs.frozen
class JobOutcome(Generic[Answer]):
    """Outcome of one job: its result, or the reason and errno of its failure, and its duration in seconds."""

    answer: Answer | None
    problem: str | None
    seconds: float
    error_number: int | None = None


def run_all(works: Mapping[str, Work[Answer]]) -> dict[str, JobOutcome[Answer]]:
    """Runs all jobs in parallel. Returns when each job has ended or exceeded its time limit; never raises.

    Names are global to the process: a job is not started while an earlier job of the same name still hangs.
    """
    started = time.monotonic()
    runners = {name: _Runner(work, name) for name, work in works.items()}
    return {name: runner.outcome(started + works[name].seconds) for name, runner in runners.items()}


def run_one(name: str, run: Callable[[], Answer], seconds: float) -> JobOutcome[Answer]:
    """Runs one function in a thread, and waits at most `seconds` for its outcome."""
    return run_all({name: Work(run, seconds)})[name]


class _Runner(Generic[Answer]):
    """Runs one job in a thread. The lock `_ended` is held until the thread has stored the outcome."""

    def __init__(self, work: Work[Answer], name: str) -> None:
        self._work = work
        self._name = name
        self._outcome: JobOutcome[Answer] | None = None
        self._ended = _thread.allocate_lock()
        before = _hanging.get(name)
        if before is not None and before.locked():
            self._outcome = JobOutcome(None, "skipped, because an earlier attempt still hangs", 0.0)
            return
        self._ended.acquire()
        try:
            start_bare_thread(self._run)
        except RuntimeError as error:
            self._outcome = JobOutcome(None, f"cannot start a thread: {error}", 0.0)
            self._ended.release()

    def _run(self) -> None:
        started = time.monotonic()
        try:
            self._outcome = JobOutcome(self._work.run(), None, time.monotonic() - started)
        except Exception as error:  # noqa: BLE001 - a probe's fault is a warning, never a crash
            number = error.errno if isinstance(error, OSError) else None
            self._outcome = JobOutcome(None, reason(error), time.monotonic() - started, number)
        finally:
            self._ended.release()

    def outcome(self, deadline: float) -> JobOutcome[Answer]:
        if self._ended.acquire(timeout=max(0.0, deadline - time.monotonic())):
            self._ended.release()
        else:
            _hanging[self._name] = self._ended
        return self._outcome or JobOutcome(None, f"no answer within {self._work.seconds:g} s", self._work.seconds)
