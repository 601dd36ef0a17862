"""Redirects a claim for GPUs to the agent that owns them, when several agents share a machine.

Each agent is a node. Only the *owner* of a GPU grants claims on it. A task that selects another node of the machine, by name or by label, should still get the machine's GPUs.
"""

from __future__ import annotations

from collections.abc import Iterator

import attrs

from ...capabilities.record.record import NodeCapabilities
from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.requirement.terms import Equals
from ..nodes.matching import meets_requirement
from ..nodes.node_record import NodeRecord
from ..nodes.node_stock import resource_stock_of
from ..nodes.only_for import passes_only_for
from ..request.task import Task
from ..resources.demand import Demand
from ..resources.fit import demand_fits
from .view import View

_ANY_GPU = Demand(gpu_milli=1)
# A node without labels, used to recognise terms that merely exclude nodes, such as `node.name!=box`: it meets only those.
_BLANK_NODE = NodeRecord(node_id="-", name="-", capabilities=NodeCapabilities())
# Maximum number of GPU owners to list in one requirement, so that it stays within the requirement language's limits.
_MAX_LISTED_OWNERS = 32


def gpu_owners_of(view: View, node: NodeRecord) -> list[NodeRecord]:
    """Returns the other agents on the node's machine that own its GPUs, except transient agents that are gone."""
    return [owner for owner in map(view.get, node.gpu_owners) if owner is not None and not owner.has_ended]


def node_names_in_requirement(requirement: PlacementRequirement | None) -> list[str]:
    """Returns the ids and names in the requirement's top-level `node.id=...` and `node.name=...` terms."""
    terms = () if requirement is None or not requirement.node_keys else requirement.constraints
    return [str(term.value) for term in terms if isinstance(term, Equals) and term.key in ("node.id", "node.name")]


def _with_named_only_gpus_offered(node: NodeRecord) -> NodeRecord:
    """Returns the record changed so that GPUs which a claim normally gets only by naming them are open to any claim."""
    usage = node.usage
    return attrs.evolve(node, usage=usage._replace(named_only=())) if usage and usage.named_only else node


def offer_gpus_of_named_nodes(view: View, task: Task, *, names_gpus: bool = False) -> View:
    """Returns a view in which the nodes that a task names offer the GPUs that their machine's service reserves."""
    named = (
        view.records
        if names_gpus
        else [node for it in node_names_in_requirement(task.requirement) for node in view.meant(it)]
    )
    for node in named:
        if (opened := _with_named_only_gpus_offered(node)) is not node:
            view = view.replace(opened)
    return view


def node_to_ask_for_demand(view: View, named: NodeRecord, demand: Demand) -> NodeRecord:
    """Returns the node to ask for a demand on the `named` one. A node that takes no work passes none on."""
    if not (named.gpu_owners and demand.gpu_count and named.takes_work and named.state.is_living):
        return named
    numbers = {name for name in demand.named_gpus if isinstance(name, int)}
    amount = attrs.evolve(demand, named_gpus=())

    def suitability(node: NodeRecord) -> tuple[bool, ...]:
        stock = resource_stock_of(_with_named_only_gpus_offered(node))
        has_named = numbers <= {gpu.number for gpu in stock.gpus}
        return (
            bool(stock.gpus),
            has_named,
            demand_fits(stock, amount, None),
            demand_fits(stock.when_idle(), amount, None),
        )

    return max((named, *gpu_owners_of(view, named)), key=suitability)


def node_to_ask_for_task(view: View, named: NodeRecord, task: Task) -> NodeRecord:
    """Returns the node that should get the task's claim: the `named` node, or an agent that owns that node's GPUs.

    A task that runs a model counts as asking for a GPU.
    """
    return node_to_ask_for_demand(view, named, _gpu_demand_of(task)) if named.gpu_owners else named


def _gpu_demand_of(task: Task) -> Demand:
    return _ANY_GPU if task.as_read().model else task.demand or Demand()


def requirement_for_gpu_owner(
    requirement: PlacementRequirement, named: NodeRecord, owner: NodeRecord, now: float
) -> PlacementRequirement:
    """Returns a requirement without the terms that only the named node meets, such as those on its own labels."""
    if owner is named:
        return requirement
    alone = ((term, PlacementRequirement((term,))) for term in requirement.constraints)
    return PlacementRequirement(
        term for term, only in alone if meets_requirement(owner, only, now) or not meets_requirement(named, only, now)
    )


def _matches_with_unmatched_owner(view: View, task: Task, now: float) -> Iterator[tuple[NodeRecord, NodeRecord]]:
    """Yields each node that the task selects by a label or runtime which its GPU owner lacks, with that owner."""
    wanted, index = task.requirement, view.index
    if wanted is None or wanted.is_empty() or not _gpu_demand_of(task).gpu_count:
        return
    sharing = index.filter_cached(index.living, "gpu_owners", lambda record: bool(record.gpu_owners))
    for node in (
        each.record
        for each in index.indexed_nodes.items_in_mask(sharing)
        if meets_requirement(each.record, wanted, now)
    ):
        owner = node_to_ask_for_task(view, node, task)
        # To ask for a node with `only_for` is to ask for its machine's GPUs. An open node opens no owner.
        if not passes_only_for(node if node.only_for else owner, wanted, now):
            continue
        alone = (PlacementRequirement((term,)) for term in wanted.constraints)
        lacked = [term for term in alone if not meets_requirement(owner, term, now)]
        if (
            lacked
            and owner.takes_work
            and owner.state.is_living
            and not any(meets_requirement(_BLANK_NODE, term, now) for term in lacked)
        ):
            yield node, owner


def view_with_owners_gpus(view: View, task: Task, now: float) -> View:
    """Returns a view for placing the task, in which nodes show the GPUs that a claim naming them would get.

    A node that the task selects, but whose GPU owner the task does not select, shows that owner's resource usage.
    """
    for node, owner in list(_matches_with_unmatched_owner(view, task, now)):
        view = view.replace(attrs.evolve(node, usage=owner.usage, gpus_taken=owner.gpus_taken))
    return offer_gpus_of_named_nodes(view, task)


def extend_task_to_gpu_owners(view: View, task: Task, now: float) -> Task:
    """Returns the task for a claim that names no node: its requirement also admits the owners for such nodes."""
    owners = {owner.node_id: owner for _, owner in _matches_with_unmatched_owner(view, task, now)}
    if not owners or task.requirement is None:
        return task
    free_first = sorted(
        owners, key=lambda node_id: not demand_fits(resource_stock_of(owners[node_id]), _gpu_demand_of(task), None)
    )
    ids, terms = sorted(free_first[:_MAX_LISTED_OWNERS]), task.requirement.constraints
    met = [
        term
        for term in terms
        if all(meets_requirement(owners[each], PlacementRequirement((term,)), now) for each in ids)
    ]
    rest = PlacementRequirement(term for term in terms if term not in met)
    listed = PlacementRequirement().one_of("node.id", ids)
    if any(owners[each].only_for for each in ids):  # an id does not ask for such a node
        listed = listed.one_of("node.name", [owners[each].name for each in ids])
    return attrs.evolve(task, requirement=PlacementRequirement(met).any_of(rest, listed))


def is_gpu_handover_pending(view: View, task: Task, now: float) -> bool:
    """Returns True if GPUs that the task may get are between two owners, so that nobody offers them."""
    wanted = task.requirement
    return bool(_gpu_demand_of(task).gpu_count) and any(
        not any(resource_stock_of(owner).gpus for owner in gpu_owners_of(view, node) if owner.state.is_living)
        for node in view
        if node.gpu_owners and node.state.is_living and (wanted is None or meets_requirement(node, wanted, now))
    )
