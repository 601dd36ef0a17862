"""Leads a claim from the node that it names to the owner of that node's GPUs, which is another agent of its machine."""

from __future__ import annotations

import attrs

from ...capabilities.requirement.requirement import PlacementRequirement
from ..nodes.node_labels import meets
from ..nodes.node_record import NodeRecord
from ..nodes.stocks import stock_of
from ..request.task import Task
from ..resources.demand import Demand
from ..resources.fit import fits
from .view import View

_ANY_GPU = Demand(gpu_milli=1)


def owners_of(view: View, node: NodeRecord) -> list[NodeRecord]:
    """Returns the nodes to which this one leaves GPUs."""
    return [owner for owner in map(view.get, node.gpu_owners) if owner is not None and not owner.has_ended]


def granting_node(view: View, named: NodeRecord, demand: Demand) -> NodeRecord:
    """Returns the node to ask for a demand on the `named` one. A node that takes no work passes none on."""
    if not (named.gpu_owners and demand.gpu_count and named.takes_work and named.state.is_living):
        return named
    numbers = {name for name in demand.named_gpus if isinstance(name, int)}
    amount = attrs.evolve(demand, named_gpus=())

    def suitability(node: NodeRecord) -> tuple[bool, ...]:
        stock = stock_of(node)
        has_named = numbers <= {gpu.number for gpu in stock.gpus}
        return bool(stock.gpus), has_named, fits(stock, amount, None), fits(stock.idle(), amount, None)

    return max((named, *owners_of(view, named)), key=suitability)


def granting_node_of_task(view: View, named: NodeRecord, task: Task) -> NodeRecord:
    """Does the same for a task. A model gets a GPU if it can."""
    return granting_node(view, named, _demand_of(task)) if named.gpu_owners else named


def _demand_of(task: Task) -> Demand:
    return _ANY_GPU if task.as_read().model else task.demand or Demand()


def passed_on(wanted: PlacementRequirement, named: NodeRecord, owner: NodeRecord, now: float) -> PlacementRequirement:
    """Returns a requirement without the terms that only the named node meets, such as those on its own labels."""
    if owner is named:
        return wanted
    alone = ((term, PlacementRequirement((term,))) for term in wanted.constraints)
    return PlacementRequirement(term for term, only in alone if meets(owner, only, now) or not meets(named, only, now))


def awaits_handover(view: View, task: Task, now: float) -> bool:
    """Returns True if GPUs that the task may get are between two owners, so that nobody offers them."""
    wanted = task.requirement
    return bool(_demand_of(task).gpu_count) and any(
        not any(stock_of(owner).gpus for owner in owners_of(view, node) if owner.state.is_living)
        for node in view
        if node.gpu_owners and node.state.is_living and (wanted is None or meets(node, wanted, now))
    )
