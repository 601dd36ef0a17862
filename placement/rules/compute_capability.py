"""Keeps a task off GPUs whose CUDA compute capability is too low for the task's inference engine."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import attrs

from ...capabilities.requirement.gpu_constraints import with_min_compute
from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.values.devices import DeviceGroup
from ..nodes.facts import NodeFacts
from ..nodes.matching import meets_requirement
from ..nodes.node_record import NodeRecord, NodeState
from ..nodes.only_for import passes_only_for
from .situation import Situation


def require_min_compute_capability(
    situation: Situation,
    devices: Callable[[], Iterable[DeviceGroup]],
    nodes: Callable[[], Iterable[NodeRecord | NodeFacts]],
) -> Situation:
    """Narrows the task's requirement to GPUs that are new enough for its inference engine.

    If all GPUs that the task could get are too old, sets `has_only_old_cards` instead, which leads to a warning.

    `devices` returns the devices of the living nodes. `nodes` is called only if one of those devices is too old. The
    GPUs of dead nodes count too, because it is better to wait for a GPU that works.
    """
    task, read = situation.task, situation.task.reading
    if read is None or not read.least_compute or read.wants_gpu is False or not situation.policy.rank.is_by_need:
        return situation
    if not any(0 < (group.compute or 0) < read.least_compute for group in devices()):
        return situation
    own = task.requirement or PlacementRequirement()
    records = (
        node.capabilities
        for node in nodes()
        if node.state is not NodeState.LEFT
        and not situation.avoids(node)
        and meets_requirement(node, own, situation.now)
        if passes_only_for(node, own, situation.now)
    )
    cards = (group for have in records if have is not None for group in have.devices if group.kind == "gpu")
    if (usable := with_min_compute(own, cards, read.least_compute)) is None:
        return attrs.evolve(situation, task=attrs.evolve(task, reading=attrs.evolve(read, has_only_old_cards=True)))
    return situation if usable is own else situation.instead(usable)
