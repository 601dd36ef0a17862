"""Scores a node by how well it meets the needs of one task. The ranking policy `need` uses this score.

GPU work gets points for how it would run on the node, such as on one GPU or partly on the CPU. A small bonus rewards a
node that has the model ready or has spare memory. All other work gets points for free cores. If the task ran on a node
before, its measured run time replaces the estimate of that node's speed.

Nodes are ordered by their points. The score that users see is the points, clamped to the range from 0 to 100.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cached_property, lru_cache
from typing import NamedTuple

import attrs

from ...capabilities.values.devices import can_run_models
from ..models.load import Load
from ..models.model import Engine, Model
from ..models.need import estimate_model_memory, max_context_or_default
from ..models.run_modes import RunMode, RunModeKind
from ..nodes.facts import NodeFacts, Resources
from ..nodes.node_record import NodeRecord
from ..nodes.running import (
    ModelReadiness,
    engine_model_lookup_key,
    gpu_state_of_node,
    model_readiness,
    preferred_gpu_vendors,
    run_mode_if_idle,
)
from ..request.policy import ScorePolicy
from ..resources.demand import CPUS, MILLI_PER_UNIT
from ..situation import Situation
from .score import SOFT_FAILURE_PENALTY, FitScorer, clamp_score, memory_pressure_penalty, scale_by_weight

# A node gains this many points for being twice as fast. With 30 points for one free core, 128 free cores give 100.
POINTS_PER_DOUBLING = 10
_ONE_CORE_POINTS = 30
# A free core earns points only if the node has this many free MiB for it, about what one compiler or encoder takes.
_MB_PER_CORE = 256
# Points that CPU-only work loses on a node with GPUs, so that such nodes stay free for GPU work. Entry N is for a node
# with N discrete GPUs, and entry 0 for one whose only GPU is built into the processor. The last entry also covers more
# GPUs. A loss of 20 points equals having only a quarter of the free cores.
GPU_NODE_PENALTIES = (3, 6, 12, 12, 20)

RUN_MODE_POINTS = {
    RunModeKind.ONE_GPU: 85,
    RunModeKind.SEVERAL_GPUS: 68,
    RunModeKind.UNIFIED: 51,
    RunModeKind.OFFLOAD: 26,
    RunModeKind.CPU: 5,
}
"""The base score for each way of running a workload, such as on one GPU or on the CPU alone.

Bonuses add at most 15 points, so they never lift a slower way above a faster one.
"""
SMALL_APU_POINTS = 42
"""The base score for running on a small integrated GPU (APU).

Bonuses are halved there, so that such a node always scores below a larger GPU with unified memory.
"""
# Maximum bonus points for spare memory or cores. It is kept small, so that spare capacity never outweighs having the
# inference engine installed, the model on disk, or the model loaded.
_MAX_SPARE_CAPACITY_POINTS = 3
POINTS_PER_READINESS = _MAX_SPARE_CAPACITY_POINTS + 1
# Free GPU memory beyond this multiple of the task's need earns no more points. Among GPUs with that much free, the
# smallest wins, so that larger GPUs stay free.
AMPLE_MEMORY_RATIO = 2
# GPU memory, in MiB, that work of unknown size is assumed to need. With this value, a 40 GiB GPU gets full points.
_TYPICAL_GPU_MB = 20 * 1024

# Bonus points for the node that has run this task fastest so far, on top of the best estimate for any node with a
# measured run time. A node that never ran the task beats it only if it seems over eight times as fast (three
# doublings). Without that limit, the task would stay for ever on the node where it first ran.
FASTEST_RECORD_LEAD = 3 * POINTS_PER_DOUBLING + 1

_CACHED_NEEDS = 4096

GpuMemoryKey = tuple[float, float, int]


def free_core_points(record: NodeRecord | None, resources: Resources, free_mb: int, policy: ScorePolicy) -> int:
    """Returns the node's points for CPU work, which grow with the logarithm of its free cores.

    GPUs, memory pressure and a hard disk cost points. The result does not depend on the task.
    """
    cores = free_cores = float(resources.cpu_cores or 1)
    # Subtract the claimed and reserved cores, or the load average if that is higher.
    if record is not None and (usage := record.usage) is not None:
        free_cores -= sum(amount for pool, amount in (*usage.claimed, *usage.reserved) if pool == CPUS) / MILLI_PER_UNIT
    if policy.load and cores - resources.load_1m < free_cores:
        free_cores = cores - resources.load_1m
    if free_cores < 1:  # With no core free, new work would get a share of the busy cores.
        free_cores = cores / (max(cores, resources.load_1m) + 1)
    # Count only as many cores as the free memory can keep busy.
    if free_cores * _MB_PER_CORE > free_mb:
        free_cores = min(free_cores, max(0.5, free_mb / _MB_PER_CORE))
    points = _ONE_CORE_POINTS + round(POINTS_PER_DOUBLING * math.log2(free_cores)) - _gpu_node_penalty(record)
    if policy.psi:
        points -= memory_pressure_penalty(resources)
    if policy.storage and resources.storage_class == "hdd":
        points -= 1
    return points


def _gpu_node_penalty(record: NodeRecord | None) -> int:
    """Returns the points that CPU-only work loses on this node, so that GPU nodes stay free for GPU work."""
    if record is None or record.capabilities is None or not record.capabilities.devices or not record.has_gpus:
        return 0
    gpus = [group for group in record.capabilities.devices if can_run_models(group)]
    discrete_count = sum(group.count for group in gpus if not group.unified)
    return GPU_NODE_PENALTIES[min(discrete_count, len(GPU_NODE_PENALTIES) - 1)] if gpus else 0


class RunModeGrade(NamedTuple):
    """A summary, for ranking, of how a task would run on a node: on one GPU, partly on the CPU, and so on.

    Thousands of nodes share only a few dozen grades, so nodes can be scored in bulk.

    - `base_points`: the points for this way of running, before any bonus.
    - `gpu_memory_key`: a sort key that puts the GPUs with the most suitable amount of memory first.
    - `kind`: None if no way of running the task fits on the node now.
    """

    base_points: int
    gpu_memory_key: GpuMemoryKey = (0, 0, 0)
    kind: RunModeKind | None = None
    vendor: str = ""

    @property
    def is_on_cpu(self) -> bool:
        return self.kind is None or self.kind is RunModeKind.CPU


def grade_run_mode(load: Load, run_mode: RunMode | None, *, has_gpus: bool) -> RunModeGrade:
    if run_mode is None:  # The task cannot run here now. A node with busy GPUs still ranks above a node without GPUs.
        return RunModeGrade(RUN_MODE_POINTS[RunModeKind.OFFLOAD if has_gpus else RunModeKind.CPU])
    base_points = SMALL_APU_POINTS if run_mode.is_on_small_apu else RUN_MODE_POINTS[run_mode.kind]
    return RunModeGrade(base_points, _gpu_memory_key(load, run_mode), run_mode.kind, run_mode.vendor)


def _gpu_memory_key(load: Load | None, run_mode: RunMode | None) -> GpuMemoryKey:
    """Returns a sort key that puts the most suitable GPUs for the workload first.

    It prefers more free memory relative to the need, then a larger free fraction, and then the smaller GPU.
    """
    if load is None or run_mode is None or not run_mode.size_mb:
        return 0, 0, 0
    return (
        -round(_free_to_needed_ratio(load, run_mode), 1),
        -round(run_mode.free_mb / run_mode.size_mb, 1),
        run_mode.size_mb,
    )


class NeedBasedScorer(FitScorer):
    """Scores nodes by how well their free resources suit one task.

    The argument `recorded` is a function that returns the eligible nodes on which the task ran before.
    """

    def __init__(self, situation: Situation, recorded: Callable[[], Sequence[NodeFacts]]) -> None:
        super().__init__(situation, situation.policy.score)
        self._recorded = recorded
        self._cores: dict[str, int] = {}
        self._points: dict[str, int] = {}
        self._vendors = preferred_gpu_vendors(situation.task)
        self.model_key: str = engine_model_lookup_key(situation.task.model)

    def score(self, node: NodeFacts) -> int:
        return clamp_score(self.unclamped_points(node))

    def unclamped_points(self, node: NodeFacts) -> int:
        """Returns the node's points for the task, which can be below 0 or above 100. The result is cached."""
        if (points := self._points.get(node.key)) is None:
            points = self._points[node.key] = self._compute_points(node)
        return points

    def _compute_points(self, node: NodeFacts) -> int:
        """Estimates the points from the node's free resources, and corrects them by earlier run times and failures."""
        if node.resources is None:
            return 0
        situation = self._situation
        points = self._estimate_points(node, situation.run_mode_on(node), self.core_points(node))
        if run_ms := self.mean_run_time_ms(node):
            # The task ran on this node before, so replace the estimate of the node's speed by the measured run time.
            # The fastest measured node leads the best estimate, and each doubling of the run time costs points.
            best_estimate, fastest_ms = self._best_idle_score_and_fastest_run_ms
            slowness_penalty = round(POINTS_PER_DOUBLING * math.log2(run_ms / min(run_ms, fastest_ms)))
            measured_points = best_estimate + FASTEST_RECORD_LEAD - slowness_penalty
            # Subtract the estimate for an idle node, so that the node still loses points for its current load.
            points += measured_points - self._estimate_points_if_idle(node)
        run, failure = situation.observation(node), situation.failure(node)
        if run is not None and not run.success:
            points -= SOFT_FAILURE_PENALTY
        if failure is not None and not failure.is_blocking and self._policy.soft_failures:
            points -= SOFT_FAILURE_PENALTY * failure.count
        return scale_by_weight(points, node.weight) if points > 0 else points

    def core_points(self, node: NodeFacts) -> int:
        """Returns the node's points for its free CPU cores. The result is cached."""
        resources = node.resources
        if (points := self._cores.get(node.key)) is None:
            points = 0
            if resources is not None:
                points = free_core_points(node.record, resources, node.allocatable_at_best_mb, self._policy)
            self._cores[node.key] = points
        return points

    def mean_run_time_ms(self, node: NodeFacts) -> int:
        """Returns the mean time of earlier runs on the node; 0 if it is unknown or the last run failed."""
        run = self._situation.observation(node)
        return run.wall_ms if run is not None and run.success and run.wall_ms > 1 else 0

    def run_history_key(self, node: NodeFacts) -> tuple[int, int]:
        """Returns a sort key by earlier runs of the task: fast nodes, slow nodes, untimed nodes, then failed nodes."""
        if wall_ms := self.mean_run_time_ms(node):
            return 0, round(POINTS_PER_DOUBLING * math.log2(wall_ms))
        run = self._situation.observation(node)
        return 1, run is not None and not run.success

    def _estimate_points(self, node: NodeFacts, run_mode: RunMode | None, cores: int) -> int:
        """Estimates the node's points from how the task would run there (`run_mode`) and from its free cores.

        Earlier runs of the task are ignored.
        """
        if (load := self._situation.load) is None:
            return cores
        has_gpus = run_mode is None and node.record is not None and bool(gpu_state_of_node(node.record).usable)
        return self.run_mode_points(
            grade_run_mode(load, run_mode, has_gpus=has_gpus), model_readiness(node, self.model_key), cores
        )

    def run_mode_points(self, grade: RunModeGrade, readiness: ModelReadiness, cores: int) -> int:
        """Returns a node's points for work that can use a GPU. `cores` is the node's points for free cores.

        Most points depend on how the work would run, such as on one GPU or on the CPU. A bonus is added for having the
        model ready and for spare capacity. The sum is halved if the task prefers certain GPU vendors and would not get
        their GPUs.
        """
        if grade.is_on_cpu:
            # Give one point each time the number of free cores quadruples.
            spare_points = (cores - _ONE_CORE_POINTS) // (2 * POINTS_PER_DOUBLING)
            is_preferred_vendor = False
        else:
            free_to_needed = -grade.gpu_memory_key[0]  # free GPU memory divided by the memory that the work needs
            if grade.kind is RunModeKind.OFFLOAD:
                # With CPU offload, reward the fraction of the model that fits on the GPU.
                spare_points = int(free_to_needed * (_MAX_SPARE_CAPACITY_POINTS + 1))
            else:  # reward the GPU memory that is free beyond the need
                spare_points = int((free_to_needed - 1) * _MAX_SPARE_CAPACITY_POINTS)
            vendor = grade.vendor or ("apple" if grade.kind is RunModeKind.UNIFIED else "")
            is_preferred_vendor = vendor in self._vendors
        bonus = POINTS_PER_READINESS * readiness + min(_MAX_SPARE_CAPACITY_POINTS, max(0, spare_points))
        if grade.base_points == SMALL_APU_POINTS:  # a small integrated GPU must stay below a larger one
            bonus //= 2
        points = grade.base_points + bonus
        return points if is_preferred_vendor or not self._vendors else points // 2

    def gpu_memory_key(self, run_mode: RunMode | None) -> GpuMemoryKey:
        return _gpu_memory_key(self._situation.load, run_mode)

    def _estimate_points_if_idle(self, node: NodeFacts) -> int:
        situation, resources = self._situation, node.resources or Resources()
        run_mode = None if situation.load is None else run_mode_if_idle(node, situation.task, situation.load)
        cores = (
            _ONE_CORE_POINTS
            + round(POINTS_PER_DOUBLING * math.log2(resources.cpu_cores or 1))
            - _gpu_node_penalty(node.record)
        )
        return self._estimate_points(node, run_mode, cores)

    @cached_property
    def _best_idle_score_and_fastest_run_ms(self) -> tuple[int, int]:
        """Two reference values from the nodes on which the task has a measured run time.

        The first is the highest estimated score that any of them has when idle. The second is their shortest time in
        ms.
        """
        timed = [node for node in self._recorded() if self.mean_run_time_ms(node)]
        best_estimate = max(map(self._estimate_points_if_idle, timed), default=0)
        fastest_ms = min(map(self.mean_run_time_ms, timed), default=1 << 62)
        return best_estimate, fastest_ms


@lru_cache(_CACHED_NEEDS)
def _model_memory_mb_for_ranking(model: Model, *, is_context_automatic: bool) -> int:
    """Returns the MiB that the model is assumed to need when GPUs are compared by their spare memory.

    `is_context_automatic` is True if the context length is not set by the user, but adapts to the node's memory.
    """
    # llama.cpp chooses the longest context that fits on the GPU, so every GPU would look equally full.
    # Assume the model's maximum context instead.
    is_fitted_to_gpu = is_context_automatic and model.engine is Engine.LLAMA_CPP
    return estimate_model_memory(
        attrs.evolve(model, context=max_context_or_default(model)) if is_fitted_to_gpu else model
    ).total_mb


def _free_to_needed_ratio(load: Load, run_mode: RunMode) -> float:
    """Returns the free GPU memory divided by the memory that the workload needs, at most `AMPLE_MEMORY_RATIO`.

    Ranking prefers a higher ratio. The cap lets a smaller GPU tie with a large one, which can then stay free.
    `run_mode` says which GPUs the workload would run on. Work of unknown size is assumed to need a typical amount.
    """
    if load.own.gpu_memory_mb:  # The caller has stated the GPU memory, so more than that amount is of no use.
        return AMPLE_MEMORY_RATIO
    need_mb = _TYPICAL_GPU_MB * load.own.gpu_count if load.need is None else load.need.total_mb
    if run_mode.model is not None:
        need_mb = _model_memory_mb_for_ranking(
            run_mode.model, is_context_automatic=load.model_with_adaptive_context is not None
        )
    half_typical_gpu_mb = _TYPICAL_GPU_MB / AMPLE_MEMORY_RATIO
    # A model's memory estimate already includes its context, so 10 GiB of spare memory is ample for any model.
    if load.need is not None and run_mode.free_mb - need_mb >= half_typical_gpu_mb:
        return AMPLE_MEMORY_RATIO
    # Double a small model's need, up to 10 GiB. Otherwise even an old GPU with little memory would count as ample, and
    # would win, because ties go to the smallest GPU. Mid-sized GPUs are common, so there is no need to save them.
    padded_need_mb = max(need_mb, min(2 * need_mb, half_typical_gpu_mb))
    return min(AMPLE_MEMORY_RATIO, run_mode.free_mb / padded_need_mb)
