"""Decides which job the kernel kills first when memory runs out, and when to measure a job. It does no I/O.

A job's *allowance* is the memory that it may use before it becomes the kernel's preferred victim. The kernel kills the
process with the highest sum of `oom_score_adj` and size, both in thousandths of the node's memory and swap. A job above
its allowance gets the score that makes this sum 1000 plus its excess. So the job with the largest excess is killed
first, although each job's score is set without knowledge of the others. A score of 1000 for every such job would
select the largest job instead.

The allowance is the memory that the job has claimed, but most jobs claim none. With an allowance of 0, those jobs would
be killed whenever a program outside shoal leaks memory. So they *earn* an allowance: the memory that they allocated
while memory was plentiful, or have held for a long time without growing.
"""

from __future__ import annotations

import math

from ..model.plain import PlainValue

# Memory counts as plentiful while at least this fraction of the node's memory is available.
_PLENTIFUL_FRACTION = 0.25
# A job that has reserved no memory may exceed its accepted memory use by this fraction of the node's memory. Beyond
# that, shoal raises the job's OOM score.
_MARGIN_FRACTION = 0.02
# Changes in memory use below this fraction of the node's memory are ignored as noise.
_NOISE_FRACTION = 0.002
# Minimum seconds without growth before a job's memory use is accepted as normal, and no longer raises the job's
# OOM score. On a node that never has plenty of free memory, this is the only way for a large job to be accepted.
_PLATEAU_SECONDS = 600.0
# A job's memory use is accepted as normal only if it has not grown for this fraction of the job's run time. Without
# this rule, a job that leaks once in each training epoch would have every increase accepted.
_PLATEAU_AGE_FRACTION = 0.25
_MAX_OOM_SCORE = 1000
# Minimum number of seconds between two regular measurements of a job's memory. shoal measures the job itself, because
# the kernel reports only the peak of the largest single process.
MEASURE_SECONDS = 2.0
# The fraction of a CPU core that may be spent on measuring a job whose memory use is changing. A limit is needed
# because measuring a large job is slow: the kernel has to read all its page tables.
_CPU_BUDGET = 0.01
# The fraction of a CPU core that may be spent on measuring a job whose memory use is not changing.
_STEADY_CPU_BUDGET = 0.0005
# A job counts as steady while its memory use changes by less than this fraction.
_STEADY_TOLERANCE = 0.01
# A job whose memory use is not changing is measured less often, to save CPU time. That slowdown stops at this many
# seconds between two measurements.
_MAX_STEADY_INTERVAL_SECONDS = 120.0
# If the node's available memory falls by this fraction, the job's memory is measured at once, without waiting for the
# next regular measurement, as far as the CPU budget allows.
_DROP_FRACTION = 1 / 3
# Number of extra measurements of a job's memory that may be made in a row, regardless of their CPU cost. One is made
# each time that the node's available memory drops by a third, so this is enough until the node is full.
_EARLY_MEASUREMENT_BURST = 15
# The fastest rate of memory allocation that polling is designed to keep up with.
_MAX_ALLOCATION_MB_PER_SECOND = 2500
# Minimum number of seconds between two polls of the node's memory, while the job's size changes.
_POLL_SECONDS = 0.1
# Minimum number of seconds between two polls of the node's memory, while the job's size is steady.
_STEADY_POLL_SECONDS = 1.0


class NodeMemory(PlainValue):
    """The memory of a node. `available_mb` includes the caches that the kernel can drop."""

    total_mb: int
    available_mb: int
    swap_mb: int = 0

    @property
    def shortage_mb(self) -> float:
        """The memory that would have to be freed for a quarter of the node's memory to be available."""
        return max(0.0, _PLENTIFUL_FRACTION * self.total_mb - self.available_mb)


class JobMemory(PlainValue):
    """The memory use of all of a job's processes. Pages that the processes share are counted once in the totals."""

    used_mb: int
    """The total including swap, but excluding mapped files, which the kernel can drop."""
    largest_mb: int
    """The size of the largest process as the OOM killer counts it, including all pages shared with its forks."""
    resident_mb: int = 0
    """The total including mapped files, but excluding swap."""


class MemoryAllowance:
    """Tracks how much memory a job may use before it becomes the OOM killer's preferred victim."""

    def __init__(self, claimed_mb: int) -> None:
        self._claimed_mb = claimed_mb
        self._earned_mb = 0.0
        """The memory that the job may use without a higher OOM score, if it has reserved none. It never decreases."""
        self._baseline_mb = 0
        """The earlier memory use with which a new measurement is compared, to tell whether the job has grown."""
        self._baseline_set_at = math.inf
        self._first_measured_at = math.inf

    def record_usage(self, job: JobMemory, node: NodeMemory, now: float) -> None:
        """Records a measurement, and may raise the amount of memory that the job can use without a higher OOM score.

        Memory is accepted if the job allocated it while the node had plenty, or if the job has not grown for a long
        time.
        """
        self._first_measured_at = min(self._first_measured_at, now)
        # Accept the memory that the job allocated while the node had plenty. The time of each allocation is unknown, so
        # assume that this is all of the job's memory except what the node now lacks.
        self._earned_mb = max(self._earned_mb, job.used_mb - node.shortage_mb)

        has_grown = job.used_mb > self._baseline_mb + _NOISE_FRACTION * node.total_mb
        required_plateau_s = max(_PLATEAU_SECONDS, _PLATEAU_AGE_FRACTION * (now - self._first_measured_at))
        if has_grown:
            self._reset_growth_baseline(job, now)
        elif now >= self._baseline_set_at + required_plateau_s:
            self._earned_mb = max(self._earned_mb, job.used_mb)
            self._reset_growth_baseline(job, now)

    def _reset_growth_baseline(self, job: JobMemory, now: float) -> None:
        """Stores the current memory use as the baseline, with which later measurements are compared to find growth."""
        self._baseline_mb = job.used_mb
        self._baseline_set_at = now

    def oom_score(self, job: JobMemory, node: NodeMemory) -> int | None:
        """Returns the `oom_score_adj` for the job's processes, or None if the job uses no more memory than it may."""
        allowance_mb = self._claimed_mb or self._earned_mb + _MARGIN_FRACTION * node.total_mb
        excess_mb = job.used_mb - allowance_mb
        if excess_mb <= 0:
            return None
        # The kernel ranks a process by this score plus the process's size. Subtract the part of the size that is
        # allowed, so that jobs are ranked by their excess alone.
        allowed_fraction = max(0, job.largest_mb - excess_mb) / (node.total_mb + node.swap_mb)
        return _MAX_OOM_SCORE - int(_MAX_OOM_SCORE * allowed_fraction)


class MemoryMeasurementSchedule:
    """Schedules two ways to monitor a job's memory: cheap polls, and expensive exact measurements.

    A poll reads the node's memory and `rss`, the sum of the resident pages of the job's known processes. That sum only
    reveals a change, because it counts shared pages many times and misses new processes.

    The cost of measurements is budgeted in CPU time. With a budget in elapsed time, jobs would be measured least often
    on a node that is thrashing.
    """

    def __init__(self, now: float) -> None:
        self._measured_at = now
        self._measurement_cpu_s = 0.0
        """The CPU seconds that the latest measurement took."""
        self._is_steady = False
        self._most_available_mb = 0
        """The highest value of the node's available memory since the latest measurement."""
        self._used_mb = 0
        self._rss = 0
        self._bucket_full_at = now
        """Rate-limits extra measurements: the time by which the CPU budget will have made up for those so far."""

    def should_measure(self, node: NodeMemory, rss: int, now: float) -> bool:
        """Returns True if the job's memory should be measured now.

        That is so when a regular measurement is due. It is also so when the node's available memory has fallen sharply,
        unless extra measurements have already used too much CPU time.
        """
        self._is_steady &= math.isclose(rss, self._rss, rel_tol=_STEADY_TOLERANCE)
        self._most_available_mb = max(self._most_available_mb, node.available_mb)
        drop_mb = self._most_available_mb - node.available_mb
        has_dropped = drop_mb >= max(_DROP_FRACTION * self._most_available_mb, _NOISE_FRACTION * node.total_mb)
        has_budget = self._bucket_full_at <= now + _EARLY_MEASUREMENT_BURST * self._measurement_cpu_s / _CPU_BUDGET
        return now >= self._next_regular_measurement_at() or (has_dropped and has_budget)

    def record_measurement(self, node: NodeMemory, used_mb: int, rss: int, now: float, cpu_s: float) -> None:
        if now < self._next_regular_measurement_at():
            self._bucket_full_at = max(self._bucket_full_at, now) + cpu_s / _CPU_BUDGET
        self._is_steady = math.isclose(used_mb, self._used_mb, rel_tol=_STEADY_TOLERANCE, abs_tol=1)
        self._most_available_mb = node.available_mb
        self._used_mb = used_mb
        self._rss = rss
        self._measured_at = now
        self._measurement_cpu_s = cpu_s

    def next_poll_at(self, node: NodeMemory, now: float) -> float:
        """Returns the time of the next poll. The less memory is available, the sooner a job could exhaust it."""
        min_interval_s = _STEADY_POLL_SECONDS if self._is_steady else _POLL_SECONDS
        interval_s = max(min_interval_s, _DROP_FRACTION * node.available_mb / _MAX_ALLOCATION_MB_PER_SECOND)
        return min(now + interval_s, now + MEASURE_SECONDS, self._next_regular_measurement_at())

    def _next_regular_measurement_at(self) -> float:
        interval_s = max(MEASURE_SECONDS, self._measurement_cpu_s / _CPU_BUDGET)
        if self._is_steady:
            interval_s = max(
                interval_s, min(self._measurement_cpu_s / _STEADY_CPU_BUDGET, _MAX_STEADY_INTERVAL_SECONDS)
            )
        return self._measured_at + interval_s
