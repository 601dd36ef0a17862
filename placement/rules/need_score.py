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
from ..models.need import need_of, own_context
from ..models.ways import Way, WayKind
from ..nodes.facts import NodeFacts, Resources
from ..nodes.node_record import NodeRecord
from ..request.policy import ScorePolicy
from ..resources.demand import CPUS, WHOLE
from .running import Readiness, gpu_state, preferred_vendors, readiness, ready_key, way_when_idle
from .score import SOFT_FAILURE, Scorer, clamped, psi_penalty, weighted
from .situation import Situation

# Points for twice the speed. One core has `_ONE_CORE` points, so 128 free cores have 100.
DOUBLING = 10
_ONE_CORE = 30
# A core counts only with this many free MiB, which is about what one compiler or encoder takes.
_MB_PER_CORE = 256
# Points that work without GPUs loses on a node with unified memory, and with one to four or more cards. A GPU
# server thus needs more than four times the free cores to get such work.
SCARCE = (3, 6, 12, 12, 20)

BANDS = {WayKind.ONE_GPU: 85, WayKind.SEVERAL_GPUS: 68, WayKind.UNIFIED: 51, WayKind.OFFLOAD: 26, WayKind.CPU: 5}
"""The least points of each way. Readiness and room add at most 15, so the bands do not overlap."""
SMALL_APU_BAND = 42
"""The least points on a small APU. Readiness and room count half, so that the band fits below unified memory."""
_MAX_ROOM = 3
PER_READINESS = _MAX_ROOM + 1
# Room beyond this many times the need is of no use. Among such GPUs the smallest wins, and the others stay free.
AMPLE = 2
# MiB assumed for GPU work of unknown size, so that a card of 40 GiB is ample.
_USUAL_GPU_MB = 20 * 1024

# Points by which the fastest recorded node leads the best guess for any recorded node. A node without a record then
# wins only if it seems over eight times as fast. Without this limit, work would stay for ever where it first ran.
RECORDED = 3 * DOUBLING + 1

_CACHED_NEEDS = 4096

Room = tuple[float, float, int]


def core_points(record: NodeRecord | None, have: Resources, free_mb: int, policy: ScorePolicy) -> int:
    """Returns the points of a node for work that uses its CPUs. They do not depend on the task."""
    cores = free = float(have.cpu_cores or 1)
    if record is not None and (usage := record.usage) is not None:
        free -= sum(amount for pool, amount in (*usage.claimed, *usage.reserved) if pool == CPUS) / WHOLE
    if policy.load and cores - have.load_1m < free:
        free = cores - have.load_1m
    if free < 1:  # new work shares the cores with what runs
        free = cores / (max(cores, have.load_1m) + 1)
    if free * _MB_PER_CORE > free_mb:
        free = min(free, max(0.5, free_mb / _MB_PER_CORE))
    points = _ONE_CORE + round(DOUBLING * math.log2(free)) - _scarcity(record)
    if policy.psi:
        points -= psi_penalty(have)
    return points - (policy.storage and have.storage_class == "hdd")


def _scarcity(record: NodeRecord | None) -> int:
    if record is None or record.capabilities is None or not record.capabilities.devices or not record.has_gpus:
        return 0
    gpus = [group for group in record.capabilities.devices if can_run_models(group)]
    cards = sum(group.count for group in gpus if not group.unified)
    return SCARCE[min(cards, len(SCARCE) - 1)] if gpus else 0


class Grade(NamedTuple):
    """All that the order reads of a node's best way. Nodes in thousands of states have only some dozen grades.

    `band`: the least points. `room`: orders GPUs, smaller first: by free memory in times of the need, then their free
    part, then size. `kind`: None without a way.
    """

    band: int
    room: Room = (0, 0, 0)
    kind: WayKind | None = None
    vendor: str = ""

    @property
    def is_on_cpu(self) -> bool:
        return self.kind is None or self.kind is WayKind.CPU


def grade_of(load: Load, way: Way | None, *, has_gpus: bool) -> Grade:
    if way is None:  # GPUs that are taken are still better than none
        return Grade(BANDS[WayKind.OFFLOAD if has_gpus else WayKind.CPU])
    band = SMALL_APU_BAND if way.is_on_small_apu else BANDS[way.kind]
    return Grade(band, _room(load, way), way.kind, way.vendor)


def _room(load: Load | None, way: Way | None) -> Room:
    if load is None or way is None or not way.size_mb:
        return 0, 0, 0
    return -round(_times_the_need(load, way), 1), -round(way.free_mb / way.size_mb, 1), way.size_mb


class NeedScorer(Scorer):
    """Scores nodes by what the task needs. `recorded` returns the eligible nodes on which the task ran before."""

    def __init__(self, situation: Situation, recorded: Callable[[], Sequence[NodeFacts]]) -> None:
        super().__init__(situation, situation.policy.score)
        self._recorded = recorded
        self._cores: dict[str, int] = {}
        self._vendors = preferred_vendors(situation.task)
        self.model_key: str = ready_key(situation.task.model)

    def score(self, node: NodeFacts) -> int:
        return clamped(self.points(node))

    def points(self, node: NodeFacts) -> int:
        """Returns the points of a node. They can be below 0 and above 100."""
        if node.resources is None:
            return 0
        situation = self._situation
        points = self._guess(node, situation.way_on(node), self.cores(node))
        if wall_ms := self.wall_ms(node):
            best_guess, fastest_ms = self._best_recorded
            slower = round(DOUBLING * math.log2(wall_ms / min(wall_ms, fastest_ms)))
            # What the node lacks now, compared with its idle self, still counts against it.
            points += best_guess + RECORDED - slower - self._idle_guess(node)
        run, failure = situation.observation(node), situation.failure(node)
        if run is not None and not run.success:
            points -= SOFT_FAILURE
        if failure is not None and not failure.is_blocking and self._policy.soft_failures:
            points -= SOFT_FAILURE * failure.count
        return weighted(points, node.weight) if points > 0 else points

    def cores(self, node: NodeFacts) -> int:
        have = node.resources
        if (points := self._cores.get(node.key)) is None:
            points = 0 if have is None else core_points(node.record, have, node.allocatable_at_best_mb, self._policy)
            self._cores[node.key] = points
        return points

    def wall_ms(self, node: NodeFacts) -> int:
        """Returns the mean time of earlier runs on the node; 0 if it is unknown or the last run failed."""
        run = self._situation.observation(node)
        return run.wall_ms if run is not None and run.success and run.wall_ms > 1 else 0

    def time_class(self, node: NodeFacts) -> tuple[int, int]:
        """Orders nodes by their records alone: fast, slow, without a time, failed."""
        if wall_ms := self.wall_ms(node):
            return 0, round(DOUBLING * math.log2(wall_ms))
        run = self._situation.observation(node)
        return 1, run is not None and not run.success

    def _guess(self, node: NodeFacts, way: Way | None, cores: int) -> int:
        if (load := self._situation.load) is None:
            return cores
        has_gpus = way is None and node.record is not None and bool(gpu_state(node.record).usable)
        return self.way_points(grade_of(load, way, has_gpus=has_gpus), readiness(node, self.model_key), cores)

    def way_points(self, grade: Grade, ready: Readiness, cores: int) -> int:
        """Returns the points for GPU work."""
        if grade.is_on_cpu:
            room, is_preferred = (cores - _ONE_CORE) // (2 * DOUBLING), False
        else:
            ratio = -grade.room[0]
            room = int(ratio * (_MAX_ROOM + 1) if grade.kind is WayKind.OFFLOAD else (ratio - 1) * _MAX_ROOM)
            is_preferred = (grade.vendor or ("apple" if grade.kind is WayKind.UNIFIED else "")) in self._vendors
        bonus = PER_READINESS * ready + min(_MAX_ROOM, max(0, room))
        if grade.band == SMALL_APU_BAND:
            bonus //= 2
        points = grade.band + bonus
        return points if is_preferred or not self._vendors else points // 2

    def room(self, way: Way | None) -> Room:
        return _room(self._situation.load, way)

    def _idle_guess(self, node: NodeFacts) -> int:
        situation, have = self._situation, node.resources or Resources()
        way = None if situation.load is None else way_when_idle(node, situation.task, situation.load)
        cores = _ONE_CORE + round(DOUBLING * math.log2(have.cpu_cores or 1)) - _scarcity(node.record)
        return self._guess(node, way, cores)

    @cached_property
    def _best_recorded(self) -> tuple[int, int]:
        """The best guess for the nodes with a recorded time when they are idle, and their shortest time."""
        timed = [node for node in self._recorded() if self.wall_ms(node)]
        return max(map(self._idle_guess, timed), default=0), min(map(self.wall_ms, timed), default=1 << 62)


@lru_cache(_CACHED_NEEDS)
def _wanted_mb(model: Model, *, is_chosen: bool) -> int:
    """A context that llama.cpp has chosen always just fits, so its room shows only beside the model's own context."""
    is_lowered = is_chosen and model.engine is Engine.LLAMA_CPP
    return need_of(attrs.evolve(model, context=own_context(model)) if is_lowered else model).total_mb


def _times_the_need(load: Load, way: Way) -> float:
    if load.own.gpu_memory_mb:  # the caller has said what is enough
        return AMPLE
    need_mb = _USUAL_GPU_MB * load.own.gpu_count if load.need is None else load.need.total_mb
    if way.model is not None:
        need_mb = _wanted_mb(way.model, is_chosen=load.open_model is not None)
    if load.need is not None and way.free_mb - need_mb >= _USUAL_GPU_MB / AMPLE:  # its context is in the need already
        return AMPLE
    # A small model counts double, or it would go to the oldest card. Cards up to the usual size are not scarce.
    return min(AMPLE, way.free_mb / max(need_mb, min(2 * need_mb, _USUAL_GPU_MB / AMPLE)))
