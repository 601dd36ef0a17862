"""Decides whether a request should wait for a real GPU, and not take the integrated graphics of a processor.

Integrated graphics (see `GpuClass`) are offered as GPUs, and are nearly always free. But they are seldom of use to a
job that asks for any GPU.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import chain

import attrs

from ..capabilities.requirement.gpu_constraints import has_gpu_requirement, with_real_gpu
from ..capabilities.requirement.requirement import PlacementRequirement
from .claim_planning import capacity_if_idle, one_copy_on_node, temporarily_full_nodes
from .groups.copies_on_node import CopiesOnNode
from .groups.shape import GroupShape
from .index.preselect import mask_with_only_graphics
from .index.view import View
from .nodes.node_record import NodeRecord
from .nodes.node_stock import resource_stock_of
from .request.task import Task
from .resources.binding import Binding
from .resources.fit import allocate_copies
from .rules.select import Decision


def may_get_integrated_graphics(view: View, task: Task, fallbacks: Sequence[PlacementRequirement]) -> bool:
    """Returns True if the task or a fallback accepts any kind of GPU, and some node has only integrated graphics."""
    if not (task.demand and task.demand.gpu_count):
        return False
    if task.requirement is not None and all(map(has_gpu_requirement, (task.requirement, *fallbacks))):
        return False
    return bool(mask_with_only_graphics(view.index))


def require_real_gpus(task: Task) -> Task:
    """Adds a requirement that excludes integrated graphics, unless the task already says which GPU it needs."""
    wanted = task.requirement or PlacementRequirement()
    return task if has_gpu_requirement(wanted) else attrs.evolve(task, requirement=with_real_gpu(wanted))


def worker_claim_ids(node: NodeRecord) -> set[str]:
    return {worker.claim_id for worker in (*node.runtimes, *node.starting) if worker.claim_id}


def idle_capacity(decision: Decision, view: View, copies: int) -> list[CopiesOnNode]:
    """Returns the result of `capacity_if_idle`. For one copy, a node without workers is enough, and is found sooner."""
    parts = chain(
        (one_copy_on_node(decision, node) for node in decision.chosen), temporarily_full_nodes(decision, view)
    )
    plain = next((part for part in parts if not worker_claim_ids(part.node)), None) if copies == 1 else None
    return capacity_if_idle(decision, view, copies) if plain is None else [plain]


def fits_beside_workers(
    idle: Sequence[CopiesOnNode], worker_gpus: Mapping[str, Collection[int]], shape: GroupShape
) -> bool:
    """Returns True if the copies fit once all batch work has ended. A worker's GPU may never become free.

    `idle`: the result of `idle_capacity`. `worker_gpus`: the numbers of the workers' GPUs, by node id.
    """

    def beside_workers(part: CopiesOnNode) -> CopiesOnNode:
        if not (numbers := worker_gpus.get(part.node.node_id)):
            return part
        binding = Binding(without=tuple(numbers))
        return part._replace(
            copies=allocate_copies(resource_stock_of(part.node).when_idle(), part.demand, binding, part.copies)[0]
        )

    return shape.fits_in(list(map(beside_workers, idle)))
