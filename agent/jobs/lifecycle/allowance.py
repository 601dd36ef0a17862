"""Decides which job the kernel kills first when memory runs out, and when a job is measured. No I/O, and no clock.

The kernel kills the process with the highest sum of `oom_score_adj` and size, both in thousandths of the node's memory
and swap. A job above its allowance gets the score that makes this sum 1000 plus its excess. So the job that is furthest
above goes first, although no keeper knows of the other jobs. A score of 1000 for all would choose the largest instead.

The allowance is the job's claim, but most jobs claim no memory. With an allowance of 0, they would die for the leak of
any program outside shoal. So they may keep what they took while memory was plentiful, or have held for long.
"""

from __future__ import annotations

import math

from ..values import Plain

# Parts of the node's memory: with this much available, memory is plentiful; a job without a claim may grow by the
# margin at any time; and a change below the noise is no change.
_PLENTIFUL, _MARGIN, _NOISE = 0.25, 0.02, 0.002
# Seconds without growth after which a job may keep its memory. Some nodes never have plenty.
_STEADY_SECONDS = 600.0
_HIGHEST_SCORE = 1000
# The least seconds between two regular measurements. The kernel's own peak covers only the largest single process.
MEASURE_SECONDS = 2.0
# The part of a core that regular measurements may use, and early ones again. A large job has long page tables to read.
_CPU_BUDGET = 0.01
# A job is measured early when this part of the available memory has gone.
_DROP = 1 / 3
# Early measurements that may exceed the budget in a row. This many drops lead from an empty node to a full one.
_BURST = 15
# The fastest allocation that polling is meant to follow, and the shortest pause that is worth its CPU time.
_MB_PER_SECOND, _SHORTEST_POLL_SECONDS = 2500, 0.2


class NodeMemory(Plain):
    """The memory of a node. `available_mb` includes the caches that the kernel can drop."""

    total_mb: int
    available_mb: int
    swap_mb: int = 0

    @property
    def shortage_mb(self) -> float:
        """The memory that would have to be freed for memory to be plentiful."""
        return max(0.0, _PLENTIFUL * self.total_mb - self.available_mb)


class JobMemory(Plain):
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
        self._level_mb, self._level_since = 0, math.inf

    def note(self, job: JobMemory, node: NodeMemory, now: float) -> None:
        # Memory may have become scarce between two measurements. The job took all but the shortage before that.
        self._earned_mb = max(self._earned_mb, job.used_mb - node.shortage_mb)
        if job.used_mb > self._level_mb + _NOISE * node.total_mb:
            self._level_mb, self._level_since = job.used_mb, now
        elif now >= self._level_since + _STEADY_SECONDS:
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
    """Says when to poll the node's memory, which is cheap, and when to measure the job, which is not.

    The budget is in CPU time. By the wall clock, jobs would be measured least on a node that is thrashing.
    """

    def __init__(self, now: float) -> None:
        self._regular_at, self._most_available_mb = now + MEASURE_SECONDS, 0
        # A token bucket for early measurements: each takes `_cost_s` of the budget, which is whole again at `_paid_at`.
        self._cost_s, self._paid_at = 0.0, now

    def polled(self, node: NodeMemory, now: float) -> bool:
        """Returns True if the job is to be measured now."""
        self._most_available_mb = max(self._most_available_mb, node.available_mb)
        gone_mb = self._most_available_mb - node.available_mb
        has_dropped = gone_mb >= max(_DROP * self._most_available_mb, _NOISE * node.total_mb)
        return now >= self._regular_at or (has_dropped and self._paid_at <= now + _BURST * self._cost_s)

    def measured(self, node: NodeMemory, now: float, cpu_s: float) -> None:
        self._most_available_mb, self._cost_s = node.available_mb, cpu_s / _CPU_BUDGET
        if now < self._regular_at:
            self._paid_at = max(self._paid_at, now) + self._cost_s
        self._regular_at = now + max(MEASURE_SECONDS, self._cost_s)

    def next_poll_at(self, node: NodeMemory, now: float) -> float:
        pause = max(_SHORTEST_POLL_SECONDS, _DROP * node.available_mb / _MB_PER_SECOND)
        return min(now + pause, now + MEASURE_SECONDS, self._regular_at)
