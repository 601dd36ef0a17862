"""Keeps GPU work on real GPUs, and off integrated graphics (see `GpuClass`).

Work that asks for a GPU gets integrated graphics only as a last resort. A model that asks for no GPU can fall back on
the CPU, so it uses integrated graphics only if no real GPU could ever run it:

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
from ..nodes.running import run_mode_if_idle
from ..request.task import Task
from ..situation import Situation
from .apply import is_temporary_shortage, reasons_against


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
    """Returns True if the task would use a GPU on the node: it requests one, or it would run wholly on GPUs there."""
    if situation.task.demand and situation.task.demand.gpu_count:
        return True
    run_mode = situation.run_mode_on(node)
    return run_mode is not None and run_mode.kind.speed is Speed.GPU


def is_integrated_gpu_last_resort(situation: Situation) -> bool:
    """Returns True if the task should get integrated graphics only when no real GPU can take it.

    That is the default, and it overrides spreading and random choice. It does not apply if the caller asks for specific
    nodes or GPUs, or orders the nodes with the option `prefer` or `key`.
    """
    return accepts_any_hardware(situation.task) and not (situation.options.prefer or situation.options.key)


def has_display_only_gpu(node: NodeRecord | NodeFacts) -> bool:
    """Returns True if the node is labelled as having a GPU that is meant only for driving a display.

    Such a GPU can run a model slowly. Other integrated graphics cannot run one at all, so they need no check.
    """
    return node.capabilities is not None and bool(node.capabilities.get(DISPLAY_ONLY))


def avoid_integrated_gpus_if_possible(situation: Situation, nodes: Iterable[NodeFacts]) -> Situation:
    """Bans integrated graphics for the task if a real GPU could run it, and returns the updated situation.

    Only those of `nodes` that currently accept work are considered. The ban is stored in `Task.avoids_graphics`.
    """
    task, load = situation.task, situation.load
    if load is None:  # the task has no use for a GPU
        return situation
    # A task that explicitly requests GPUs gets no ban, unless it is a vLLM job. A replica of a service is
    # not a job: with a ban, it could wait for ever for the GPU that another replica never releases.
    is_vllm_job = task.is_plain_vllm and not situation.options.is_worker
    if (load.own.gpu_count and not is_vllm_job) or not accepts_any_hardware(task):
        return situation
    if task.avoids_graphics is None:  # not decided yet
        task = attrs.evolve(task, avoids_graphics=_could_run_on_real_gpus(situation, load, nodes))
    # `avoids_graphics` takes effect only in the check of whether the model fits, which is skipped if its size is
    # unknown. So in that case, add a real GPU to the task's requirement.
    if task.avoids_graphics and load.need is None:
        task = attrs.evolve(task, requirement=with_real_gpu(task.requirement or PlacementRequirement()))
    return situation if task is situation.task else attrs.evolve(situation, task=task)


def _could_run_on_real_gpus(situation: Situation, load: Load, nodes: Iterable[NodeFacts]) -> bool:
    """Returns True if the task could run on real GPUs (not integrated graphics) once their nodes are idle.

    A node counts even if only a part of the model fits on its GPUs, and the rest runs on the CPU.
    """
    # Judge the nodes for a variant of the task that must run at least partly on GPUs, and that evicts no other models.
    on_gpus = attrs.evolve(situation, task=attrs.evolve(situation.task, least_speed=Speed.OFFLOAD, waking=None))
    load = attrs.evolve(load, least_speed=Speed.OFFLOAD)
    capable = (
        node
        for node in nodes
        if node.record is not None and node.record.has_real_gpu and run_mode_if_idle(node, on_gpus.task, load)
        if all(is_temporary_shortage(node, reason) for reason in reasons_against(node, on_gpus))
    )
    # The task may ask for several nodes. If it can also run on CPUs, one node with real GPUs is enough.
    needed = 1 if load.may_use_cpu else situation.options.count
    return len(list(islice(capable, needed))) == needed
