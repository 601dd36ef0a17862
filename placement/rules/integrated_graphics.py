"""Keeps GPU work on real GPUs, and off integrated graphics (see `GpuClass`).

Work that asks for a GPU takes graphics last. A model that asks for none has the CPU to fall back on, so it uses
graphics only if no real GPU could ever run it:

    request                                   gets integrated graphics only if
    ----------------------------------------  --------------------------------------------------------------------
    `place`, or a claim that does not wait    no real GPU has free capacity, or `prefer` or `key` ranks them first
    a request that waits                      no real GPU is likely to become free (see `real_gpu_wait`)
    a supervisor's worker                     no real GPU is free, except on nodes where its service has failed
    a model, or `vllm serve` other than as    they are AMD's, and no real GPU could run the model even when idle
    a worker, that states no GPU amount       and with offload. Cordoned and dead nodes do not count

Fine-tuning and vLLM cannot fall back on a CPU. So if such a job has more copies than the real GPUs could ever hold,
the remaining copies get AMD's graphics.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

import attrs

from ...capabilities.requirement.gpu_constraints import selects_nodes_or_gpus, with_real_gpu
from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.values.devices import DISPLAY_ONLY
from ..models.load import Load, Speed
from ..nodes.facts import NodeFacts
from ..nodes.node_record import NodeRecord
from ..request.task import Task
from .filter import is_temporary_shortage, reasons_against
from .running import run_mode_if_idle
from .situation import Situation


def accepts_any_hardware(task: Task) -> bool:
    """Returns True if the task neither names nodes nor has a GPU requirement."""
    return task.requirement is None or not selects_nodes_or_gpus(task.requirement)


def gets_integrated_graphics(situation: Situation, node: NodeFacts) -> bool:
    return node.record is not None and node.record.has_only_graphics and gets_gpu(situation, node)


def gets_real_gpu(situation: Situation, node: NodeFacts) -> bool:
    return node.record is not None and node.record.has_real_gpu and gets_gpu(situation, node)


def gets_small_apu(situation: Situation, node: NodeFacts) -> bool:
    return node.record is not None and node.record.has_small_apu and gets_gpu(situation, node)


def gets_gpu(situation: Situation, node: NodeFacts) -> bool:
    if situation.task.demand and situation.task.demand.gpu_count:
        return True
    way = situation.way_on(node)
    return way is not None and way.kind.speed is Speed.GPU


def uses_graphics_as_last_resort(situation: Situation) -> bool:
    """Returns True if a real GPU also outranks the spread and random picks. A caller's own order of nodes wins."""
    return accepts_any_hardware(situation.task) and not (situation.options.prefer or situation.options.key)


def has_display_only_gpu(node: NodeRecord | NodeFacts) -> bool:
    """Returns True for the only graphics that can run a model."""
    return node.capabilities is not None and bool(node.capabilities.get(DISPLAY_ONLY))


def decide_graphics_avoidance(situation: Situation, nodes: Iterable[NodeFacts]) -> Situation:
    """Returns the situation with `Task.avoids_graphics` decided, by those of the nodes that take work now."""
    task, load = situation.task, situation.load
    # A worker of vLLM takes graphics last instead, or a second replica would wait for the first one's GPU for ever.
    is_vllm_job = task.is_plain_vllm and "publish" not in situation.options.features
    if load is None or (load.own.gpu_count and not is_vllm_job) or not accepts_any_hardware(task):
        return situation
    if task.avoids_graphics is None:
        task = attrs.evolve(task, avoids_graphics=_could_run_on_real_gpus(situation, load, nodes))
    if task.avoids_graphics and load.need is None:  # a model of unknown size is eligible even without a way
        task = attrs.evolve(task, requirement=with_real_gpu(task.requirement or PlacementRequirement()))
    return situation if task is situation.task else attrs.evolve(situation, task=task)


def _could_run_on_real_gpus(situation: Situation, load: Load, nodes: Iterable[NodeFacts]) -> bool:
    on_gpus = attrs.evolve(situation, task=attrs.evolve(situation.task, least_speed=Speed.OFFLOAD, waking=None))
    load = attrs.evolve(load, least_speed=Speed.OFFLOAD)
    capable = (
        node
        for node in nodes
        if node.record is not None and node.record.has_real_gpu and run_mode_if_idle(node, on_gpus.task, load)
        if all(is_temporary_shortage(node, reason) for reason in reasons_against(node, on_gpus))
    )
    # Work that cannot fall back on a CPU needs a GPU on each of its nodes.
    needed = 1 if load.may_use_cpu else situation.options.count
    return len(list(islice(capable, needed))) == needed
