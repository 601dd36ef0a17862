"""Decides which job the kernel kills first when memory runs out, and when a job is measured. No I/O, and no clock.

The kernel kills the process with the highest sum of `oom_score_adj` and size, both in thousandths of the node's memory
and swap. A job above its allowance gets the score that makes this sum 1000 plus its excess. So the job that is furthest
above goes first, although no keeper knows of the other jobs. A score of 1000 for all would choose the largest instead.

The allowance is the job's claim, but most jobs claim no memory. With an allowance of 0, they would die for the leak of
any program outside shoal. So they may keep what they took while memory was plentiful, or have held for long.
"""

from __future__ import annotations

import math

from ..model.plain import PlainValue

# Parts of the node's memory: with this much available, memory is plentiful; a job without a claim may grow by the
# margin at any time; and a change below the noise is no change.
_PLENTIFUL, _MARGIN, _NOISE = 0.25, 0.02, 0.002
# Seconds without growth after which a job may keep its memory. Some nodes never have plenty.
_HELD_SECONDS = 600.0
# The least part of its age for which a job must not grow. Otherwise a leak in each epoch would earn every step.
_HELD_PART = 0.25
_HIGHEST_SCORE = 1000
# The least seconds between two regular measurements. The kernel's own peak covers only the largest single process.
MEASURE_SECONDS = 2.0
# The parts of a core for measuring a job that changes, and a steady one. A large job has long page tables to read.
_CPU_BUDGET, _STEADY_CPU_BUDGET = 0.01, 0.0005
# A job is steady while its size changes by less than this part. It is still measured after the given seconds.
_CHANGE, _LONGEST_SECONDS = 0.01, 120.0
# A job is measured early when this part of the available memory has gone.
_DROP = 1 / 3
# Early measurements that may exceed the budget in a row. This many drops lead from an empty node to a full one.
_BURST = 15
# The fastest allocation that polling is meant to follow.
_MB_PER_SECOND = 2500
# The shortest pauses between two polls, for a job that changes and for a steady one.
_POLL_SECONDS, _STEADY_POLL_SECONDS = 0.1, 1.0


class NodeMemory(PlainValue):
    """The memory of a node. `available_mb` includes the caches that the kernel can drop."""

    total_mb: int
    available_mb: int
    swap_mb: int = 0

    @property
    def shortage_mb(self) -> float:
        """The memory that would have to be freed for memory to be plentiful."""
        return max(0.0, _PLENTIFUL * self.total_mb - self.available_mb)


class JobMemory(PlainValue):
    """The memory of a job's processes, in which shared pages count once.

    `used_mb` includes swap, but no mapped files, which the kernel can drop. `resident_mb` is the other way round.
    `largest_mb`: the largest process as the kernel ranks it, with all the pages that it shares with its forks.
    """

    used_mb: int
    largest_mb: int
    resident_mb: int = 0


class Allowance:
    """The memory that one job may use before it becomes the kernel's first choice."""

    def __init__(self, claimed_mb: int) -> None:
        self._claimed_mb, self._earned_mb = claimed_mb, 0.0
        self._level_mb, self._level_since, self._began = 0, math.inf, math.inf

    def record_usage(self, job: JobMemory, node: NodeMemory, now: float) -> None:
        self._began = min(self._began, now)
        # Memory may have become scarce between two measurements. The job took all but the shortage before that.
        self._earned_mb = max(self._earned_mb, job.used_mb - node.shortage_mb)
        if job.used_mb > self._level_mb + _NOISE * node.total_mb:
            self._level_mb, self._level_since = job.used_mb, now
        elif now >= self._level_since + max(_HELD_SECONDS, _HELD_PART * (now - self._began)):
            self._earned_mb = max(self._earned_mb, job.used_mb)
            self._level_mb, self._level_since = job.used_mb, now

    def oom_score(self, job: JobMemory, node: NodeMemory) -> int | None:
        """Returns the `oom_score_adj` for the job's processes; None if the job is within its allowance."""
        excess_mb = job.used_mb - (self._claimed_mb or self._earned_mb + _MARGIN * node.total_mb)
        if excess_mb <= 0:
            return None
        allowed_part = max(0, job.largest_mb - excess_mb) / (node.total_mb + node.swap_mb)
        return _HIGHEST_SCORE - int(_HIGHEST_SCORE * allowed_part)


class MeasuringSchedule:
    """Says when to poll, which is cheap, and when to measure the job, which is not.

    A poll reads the node's memory and `rss`, the sum of the resident pages of the job's known processes. That sum only
    shows a change: it counts shared pages many times, and misses new processes.
    The budget is in CPU time. By the wall clock, jobs would be measured least on a node that is thrashing.
    """

    def __init__(self, now: float) -> None:
        self._measured_at, self._cpu_s, self._is_steady = now, 0.0, False
        self._most_available_mb = self._used_mb = self._rss = 0
        self._paid_at = now  # the time at which the token bucket of the early measurements is full again

    def should_measure(self, node: NodeMemory, rss: int, now: float) -> bool:
        """Returns True if the job is to be measured now."""
        self._is_steady &= math.isclose(rss, self._rss, rel_tol=_CHANGE)
        self._most_available_mb = max(self._most_available_mb, node.available_mb)
        gone_mb = self._most_available_mb - node.available_mb
        has_dropped = gone_mb >= max(_DROP * self._most_available_mb, _NOISE * node.total_mb)
        has_budget = self._paid_at <= now + _BURST * self._cpu_s / _CPU_BUDGET
        return now >= self._next_regular_measurement_at() or (has_dropped and has_budget)

    def record_measurement(self, node: NodeMemory, used_mb: int, rss: int, now: float, cpu_s: float) -> None:
        if now < self._next_regular_measurement_at():
            self._paid_at = max(self._paid_at, now) + cpu_s / _CPU_BUDGET
        self._is_steady = math.isclose(used_mb, self._used_mb, rel_tol=_CHANGE, abs_tol=1)
        self._most_available_mb, self._used_mb, self._rss = node.available_mb, used_mb, rss
        self._measured_at, self._cpu_s = now, cpu_s

    def next_poll_at(self, node: NodeMemory, now: float) -> float:
        shortest = _STEADY_POLL_SECONDS if self._is_steady else _POLL_SECONDS
        pause = max(shortest, _DROP * node.available_mb / _MB_PER_SECOND)
        return min(now + pause, now + MEASURE_SECONDS, self._next_regular_measurement_at())

    def _next_regular_measurement_at(self) -> float:
        pause = max(MEASURE_SECONDS, self._cpu_s / _CPU_BUDGET)
        if self._is_steady:
            pause = max(pause, min(self._cpu_s / _STEADY_CPU_BUDGET, _LONGEST_SECONDS))
        return self._measured_at + pause
