"""The fit score of the order by need: how well a node suits this task, and no other.

Work for GPUs gets a band of points for its way to run, and a place in the band for readiness and room. All other work
gets points for free cores. Recorded run times replace these guesses. Nodes are ordered by their points, and the score
is the points limited to 0 to 100, so the two cannot disagree.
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
from ..models.ways import Way, WayKind
from ..nodes.facts import NodeFacts, Resources
from ..nodes.node_record import NodeRecord
from ..request.policy import ScorePolicy
from ..resources.demand import CPUS, MILLI_PER_UNIT
from .running import (
    ModelReadiness,
    engine_model_lookup_key,
    gpu_state_of_node,
    model_readiness,
    preferred_gpu_vendors,
    run_mode_if_idle,
)
from .score import SOFT_FAILURE_PENALTY, FitScorer, clamp_score, psi_penalty, scale_by_weight
from .situation import Situation

# Points for twice the speed. One core has `_ONE_CORE` points, so 128 free cores have 100.
POINTS_PER_DOUBLING = 10
_ONE_CORE = 30
# A core counts only with this many free MiB, which is about what one compiler or encoder takes.
_MB_PER_CORE = 256
# Points that work without GPUs loses on a node with unified memory, and with one to four or more cards. A GPU
# server thus needs more than four times the free cores to get such work.
GPU_NODE_PENALTIES = (3, 6, 12, 12, 20)

RUN_MODE_POINTS = {
    WayKind.ONE_GPU: 85,
    WayKind.SEVERAL_GPUS: 68,
    WayKind.UNIFIED: 51,
    WayKind.OFFLOAD: 26,
    WayKind.CPU: 5,
}
"""The least points of each way. Readiness and room add at most 15, so the bands do not overlap."""
SMALL_APU_POINTS = 42
"""The least points on a small APU. Readiness and room count half, so that the band fits below unified memory."""
_MAX_ROOM = 3
POINTS_PER_READINESS = _MAX_ROOM + 1
# Room beyond this many times the need is of no use. Among such GPUs the smallest wins, and the others stay free.
AMPLE_MEMORY_RATIO = 2
# MiB assumed for GPU work of unknown size, so that a card of 40 GiB is ample.
_USUAL_GPU_MB = 20 * 1024

# Points by which the fastest recorded node leads the best guess for any recorded node. A node without a record then
# wins only if it seems over eight times as fast. Without this limit, work would stay for ever where it first ran.
FASTEST_RECORD_LEAD = 3 * POINTS_PER_DOUBLING + 1

_CACHED_NEEDS = 4096

GpuMemoryKey = tuple[float, float, int]


def free_core_points(record: NodeRecord | None, resources: Resources, free_mb: int, policy: ScorePolicy) -> int:
    """Returns the points of a node for work that uses its CPUs. They do not depend on the task."""
    cores = free = float(resources.cpu_cores or 1)
    if record is not None and (usage := record.usage) is not None:
        free -= sum(amount for pool, amount in (*usage.claimed, *usage.reserved) if pool == CPUS) / MILLI_PER_UNIT
    if policy.load and cores - resources.load_1m < free:
        free = cores - resources.load_1m
    if free < 1:  # new work shares the cores with what runs
        free = cores / (max(cores, resources.load_1m) + 1)
    if free * _MB_PER_CORE > free_mb:
        free = min(free, max(0.5, free_mb / _MB_PER_CORE))
    points = _ONE_CORE + round(POINTS_PER_DOUBLING * math.log2(free)) - _gpu_node_penalty(record)
    if policy.psi:
        points -= psi_penalty(resources)
    return points - (policy.storage and resources.storage_class == "hdd")


def _gpu_node_penalty(record: NodeRecord | None) -> int:
    if record is None or record.capabilities is None or not record.capabilities.devices or not record.has_gpus:
        return 0
    gpus = [group for group in record.capabilities.devices if can_run_models(group)]
    cards = sum(group.count for group in gpus if not group.unified)
    return GPU_NODE_PENALTIES[min(cards, len(GPU_NODE_PENALTIES) - 1)] if gpus else 0


class RunModeGrade(NamedTuple):
    """All that the order reads of a node's best way. Nodes in thousands of states have only some dozen grades.

    `base_points`: the least points. `gpu_memory_key`: orders GPUs, smaller first: by free memory in times of the need,
    then their free part, then size. `kind`: None without a way.
    """

    base_points: int
    gpu_memory_key: GpuMemoryKey = (0, 0, 0)
    kind: WayKind | None = None
    vendor: str = ""

    @property
    def is_on_cpu(self) -> bool:
        return self.kind is None or self.kind is WayKind.CPU


def grade_run_mode(load: Load, way: Way | None, *, has_gpus: bool) -> RunModeGrade:
    if way is None:  # GPUs that are taken are still better than none
        return RunModeGrade(RUN_MODE_POINTS[WayKind.OFFLOAD if has_gpus else WayKind.CPU])
    band = SMALL_APU_POINTS if way.is_on_small_apu else RUN_MODE_POINTS[way.kind]
    return RunModeGrade(band, _gpu_memory_key(load, way), way.kind, way.vendor)


def _gpu_memory_key(load: Load | None, way: Way | None) -> GpuMemoryKey:
    if load is None or way is None or not way.size_mb:
        return 0, 0, 0
    return -round(_free_to_needed_ratio(load, way), 1), -round(way.free_mb / way.size_mb, 1), way.size_mb


class NeedBasedScorer(FitScorer):
    """Scores nodes by what the task needs. `recorded` returns the eligible nodes on which the task ran before."""

    def __init__(self, situation: Situation, recorded: Callable[[], Sequence[NodeFacts]]) -> None:
        super().__init__(situation, situation.policy.score)
        self._recorded = recorded
        self._cores: dict[str, int] = {}
        self._vendors = preferred_gpu_vendors(situation.task)
        self.model_key: str = engine_model_lookup_key(situation.task.model)

    def score(self, node: NodeFacts) -> int:
        return clamp_score(self.unclamped_points(node))

    def unclamped_points(self, node: NodeFacts) -> int:
        """Returns the points of a node. They can be below 0 and above 100."""
        if node.resources is None:
            return 0
        situation = self._situation
        points = self._estimate_points(node, situation.way_on(node), self.core_points(node))
        if wall_ms := self.mean_run_time_ms(node):
            best_guess, fastest_ms = self._best_estimate_and_time
            slower = round(POINTS_PER_DOUBLING * math.log2(wall_ms / min(wall_ms, fastest_ms)))
            # What the node lacks now, compared with its idle self, still counts against it.
            points += best_guess + FASTEST_RECORD_LEAD - slower - self._estimate_points_if_idle(node)
        run, failure = situation.observation(node), situation.failure(node)
        if run is not None and not run.success:
            points -= SOFT_FAILURE_PENALTY
        if failure is not None and not failure.is_blocking and self._policy.soft_failures:
            points -= SOFT_FAILURE_PENALTY * failure.count
        return scale_by_weight(points, node.weight) if points > 0 else points

    def core_points(self, node: NodeFacts) -> int:
        have = node.resources
        if (points := self._cores.get(node.key)) is None:
            points = (
                0 if have is None else free_core_points(node.record, have, node.allocatable_at_best_mb, self._policy)
            )
            self._cores[node.key] = points
        return points

    def mean_run_time_ms(self, node: NodeFacts) -> int:
        """Returns the mean time of earlier runs on the node; 0 if it is unknown or the last run failed."""
        run = self._situation.observation(node)
        return run.wall_ms if run is not None and run.success and run.wall_ms > 1 else 0

    def run_history_key(self, node: NodeFacts) -> tuple[int, int]:
        """Orders nodes by their records alone: fast, slow, without a time, failed."""
        if wall_ms := self.mean_run_time_ms(node):
            return 0, round(POINTS_PER_DOUBLING * math.log2(wall_ms))
        run = self._situation.observation(node)
        return 1, run is not None and not run.success

    def _estimate_points(self, node: NodeFacts, way: Way | None, cores: int) -> int:
        if (load := self._situation.load) is None:
            return cores
        has_gpus = way is None and node.record is not None and bool(gpu_state_of_node(node.record).usable)
        return self.run_mode_points(
            grade_run_mode(load, way, has_gpus=has_gpus), model_readiness(node, self.model_key), cores
        )

    def run_mode_points(self, grade: RunModeGrade, readiness: ModelReadiness, cores: int) -> int:
        """Returns the points for GPU work."""
        if grade.is_on_cpu:
            room, is_preferred = (cores - _ONE_CORE) // (2 * POINTS_PER_DOUBLING), False
        else:
            ratio = -grade.gpu_memory_key[0]
            room = int(ratio * (_MAX_ROOM + 1) if grade.kind is WayKind.OFFLOAD else (ratio - 1) * _MAX_ROOM)
            is_preferred = (grade.vendor or ("apple" if grade.kind is WayKind.UNIFIED else "")) in self._vendors
        bonus = POINTS_PER_READINESS * readiness + min(_MAX_ROOM, max(0, room))
        if grade.base_points == SMALL_APU_POINTS:
            bonus //= 2
        points = grade.base_points + bonus
        return points if is_preferred or not self._vendors else points // 2

    def gpu_memory_key(self, way: Way | None) -> GpuMemoryKey:
        return _gpu_memory_key(self._situation.load, way)

    def _estimate_points_if_idle(self, node: NodeFacts) -> int:
        situation, have = self._situation, node.resources or Resources()
        way = None if situation.load is None else run_mode_if_idle(node, situation.task, situation.load)
        cores = _ONE_CORE + round(POINTS_PER_DOUBLING * math.log2(have.cpu_cores or 1)) - _gpu_node_penalty(node.record)
        return self._estimate_points(node, way, cores)

    @cached_property
    def _best_estimate_and_time(self) -> tuple[int, int]:
        """The best guess for the nodes with a recorded time when they are idle, and their shortest time."""
        timed = [node for node in self._recorded() if self.mean_run_time_ms(node)]
        return max(map(self._estimate_points_if_idle, timed), default=0), min(
            map(self.mean_run_time_ms, timed), default=1 << 62
        )


@lru_cache(_CACHED_NEEDS)
def _full_context_need_mb(model: Model, *, is_chosen: bool) -> int:
    """A context that llama.cpp has chosen always just fits, so its room shows only beside the model's own context."""
    is_lowered = is_chosen and model.engine is Engine.LLAMA_CPP
    return estimate_model_memory(
        attrs.evolve(model, context=max_context_or_default(model)) if is_lowered else model
    ).total_mb


def _free_to_needed_ratio(load: Load, way: Way) -> float:
    if load.own.gpu_memory_mb:  # the caller has said what is enough
        return AMPLE_MEMORY_RATIO
    need_mb = _USUAL_GPU_MB * load.own.gpu_count if load.need is None else load.need.total_mb
    if way.model is not None:
        need_mb = _full_context_need_mb(way.model, is_chosen=load.model_with_adaptive_context is not None)
    if (
        load.need is not None and way.free_mb - need_mb >= _USUAL_GPU_MB / AMPLE_MEMORY_RATIO
    ):  # its context is in the need already
        return AMPLE_MEMORY_RATIO
    # A small model counts double, or it would go to the oldest card. Cards up to the usual size are not scarce.
    return min(AMPLE_MEMORY_RATIO, way.free_mb / max(need_mb, min(2 * need_mb, _USUAL_GPU_MB / AMPLE_MEMORY_RATIO)))
