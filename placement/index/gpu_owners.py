"""Redirects a claim for GPUs to the agent that owns them, when several agents share a machine.

Each agent is a node. Only the *owner* of a GPU grants claims on it. A task that selects another node of the machine, by
name or by label, should still get the machine's GPUs.
"""

from __future__ import annotations

from collections.abc import Iterator

import attrs

from ...capabilities.record.record import NodeCapabilities
from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.requirement.terms import Constraint, Equals
from ..nodes.matching import meets_requirement
from ..nodes.node_record import NodeRecord
from ..nodes.node_stock import resource_stock_of
from ..nodes.only_for import passes_only_for
from ..request.task import Task
from ..resources.demand import Demand
from ..resources.fit import demand_fits
from .view import View

_ANY_GPU = Demand(gpu_milli=1)
# A dummy node without labels. A requirement term that this node meets, such as `node.name!=box`, only excludes nodes
# and selects none.
_BLANK_NODE = NodeRecord(node_id="-", name="-", capabilities=NodeCapabilities())
# Maximum number of GPU owners to list in one requirement, so that it stays within the requirement language's limits.
_MAX_LISTED_OWNERS = 32


def gpu_owners_of(view: View, node: NodeRecord) -> list[NodeRecord]:
    """Returns the other agents on the node's machine that hand out its GPUs. Agents that ended for good are omitted."""
    return [owner for owner in map(view.get, node.gpu_owners) if owner is not None and not owner.has_ended]


def node_names_in_requirement(requirement: PlacementRequirement | None) -> list[str]:
    """Returns the ids and names in the requirement's top-level `node.id=...` and `node.name=...` terms."""
    terms = () if requirement is None or not requirement.node_keys else requirement.constraints
    return [str(term.value) for term in terms if isinstance(term, Equals) and term.key in ("node.id", "node.name")]


def _with_held_back_gpus_available(node: NodeRecord) -> NodeRecord:
    """Returns the node's record with the GPUs that are held back for claims that name them shown as available."""
    usage = node.usage
    return attrs.evolve(node, usage=usage._replace(named_only=())) if usage and usage.named_only else node


def offer_gpus_of_named_nodes(view: View, task: Task, *, names_gpus: bool = False) -> View:
    """Returns a cluster view in which the nodes that the task names also offer their held-back GPUs.

    A system service can hold back GPUs for claims that name the node or those GPUs. `names_gpus` says that the claim
    names specific GPUs. All nodes then offer their held-back GPUs.
    """
    if names_gpus:
        nodes = view.records
    else:
        nodes = [node for name in node_names_in_requirement(task.requirement) for node in view.meant(name)]
    for node in nodes:
        offering = _with_held_back_gpus_available(node)
        if offering is not node:
            view = view.replace(offering)
    return view


def node_to_ask_for_demand(view: View, named: NodeRecord, demand: Demand) -> NodeRecord:
    """Returns the node that should get a claim meant for `named`: that node, or an agent that owns that node's GPUs.

    Only a demand for GPUs is redirected, and only while the named node is living and takes work.
    """
    if not (named.gpu_owners and demand.gpu_count and named.takes_work and named.state.is_living):
        return named
    wanted_gpu_numbers = {name for name in demand.named_gpus if isinstance(name, int)}
    demand_for_any_gpus = attrs.evolve(demand, named_gpus=())

    def suitability(node: NodeRecord) -> tuple[bool, ...]:
        stock = resource_stock_of(_with_held_back_gpus_available(node))
        has_wanted_gpus = wanted_gpu_numbers <= {gpu.number for gpu in stock.gpus}
        fits_now = demand_fits(stock, demand_for_any_gpus, None)
        fits_when_idle = demand_fits(stock.when_idle(), demand_for_any_gpus, None)
        return bool(stock.gpus), has_wanted_gpus, fits_now, fits_when_idle

    # The named node is listed first, so that it wins a tie.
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
    """Returns the requirement to use when a claim for the `named` node goes to the agent that owns its GPUs.

    Terms that only the named node meets, such as its name, are removed, because the `owner` would refuse them.
    """
    if owner is named:
        return requirement
    kept_terms: list[Constraint] = []
    for term in requirement.constraints:
        single_term = PlacementRequirement((term,))
        if meets_requirement(owner, single_term, now) or not meets_requirement(named, single_term, now):
            kept_terms.append(term)
    return PlacementRequirement(kept_terms)


def _nodes_with_ineligible_gpu_owner(view: View, task: Task, now: float) -> Iterator[tuple[NodeRecord, NodeRecord]]:
    """Yields (node, owner) where a node meets a GPU task's requirement, but the agent that owns its GPUs does not.

    Several agents can share a machine, and only one of them hands out each GPU. The task may have selected the node by
    a label or runtime that this other agent lacks.
    """
    requirement = task.requirement
    if requirement is None or requirement.is_empty() or not _gpu_demand_of(task).gpu_count:
        return
    index = view.index
    with_gpu_owners = index.filter_cached(index.present, "gpu_owners", lambda record: bool(record.gpu_owners))
    for indexed_node in index.indexed_nodes.items_in_mask(with_gpu_owners):
        node = indexed_node.record
        if not meets_requirement(node, requirement, now):
            continue
        owner = node_to_ask_for_task(view, node, task)
        # An agent with the setting `only_for` takes only work that explicitly asks for it. If the node has that
        # setting, asking for the node is enough. Otherwise the owner's setting applies.
        if not passes_only_for(node if node.only_for else owner, requirement, now):
            continue
        single_terms = (PlacementRequirement((term,)) for term in requirement.constraints)
        unmet_terms = [term for term in single_terms if not meets_requirement(owner, term, now)]
        if not (unmet_terms and owner.takes_work and owner.state.is_living):
            continue
        # Respect a negative term that rules the owner out, such as `node.name!=box`. Such a term is recognised by
        # holding even for a node without any labels.
        excludes_owner = any(meets_requirement(_BLANK_NODE, term, now) for term in unmet_terms)
        if not excludes_owner:
            yield node, owner


def view_with_owners_gpus(view: View, task: Task, now: float) -> View:
    """Returns a cluster view in which the nodes that the task selects show the GPUs that they can get for it.

    A node's GPUs may be handed out by another agent on its machine. If the task does not select that agent too, the
    node is shown with that agent's resource usage.
    """
    for node, owner in list(_nodes_with_ineligible_gpu_owner(view, task, now)):
        view = view.replace(attrs.evolve(node, usage=owner.usage, gpus_taken=owner.gpus_taken))
    return offer_gpus_of_named_nodes(view, task)


def extend_task_to_gpu_owners(view: View, task: Task, now: float) -> Task:
    """Returns the task with its requirement widened to the agents that own the GPUs of the nodes it selects.

    Several agents can share a machine, and only one of them hands out each GPU. This is for a claim that names no node.
    """
    owners = {owner.node_id: owner for _, owner in _nodes_with_ineligible_gpu_owner(view, task, now)}
    if not owners or task.requirement is None:
        return task

    # Only a limited number of owners can be listed, so prefer those on which the demand fits now.
    free_first = sorted(
        owners, key=lambda node_id: not demand_fits(resource_stock_of(owners[node_id]), _gpu_demand_of(task), None)
    )
    owner_ids = sorted(free_first[:_MAX_LISTED_OWNERS])
    listed_owners = [owners[node_id] for node_id in owner_ids]

    # Keep the terms that all owners meet. The other terms may be replaced by being one of the owners.
    terms = task.requirement.constraints
    met_by_owners = [
        term
        for term in terms
        if all(meets_requirement(owner, PlacementRequirement((term,)), now) for owner in listed_owners)
    ]
    remaining_terms = PlacementRequirement(term for term in terms if term not in met_by_owners)
    is_an_owner = PlacementRequirement().one_of("node.id", owner_ids)
    # An owner with the setting `only_for` takes only work that explicitly asks for it. Its id does not count as asking,
    # so list the names too.
    if any(owner.only_for for owner in listed_owners):
        is_an_owner = is_an_owner.one_of("node.name", [owner.name for owner in listed_owners])
    return attrs.evolve(task, requirement=PlacementRequirement(met_by_owners).any_of(remaining_terms, is_an_owner))


def is_gpu_handover_pending(view: View, task: Task, now: float) -> bool:
    """Returns True if the task may want GPUs that one agent is handing over to another on the same machine.

    Neither agent offers the GPUs during that time.
    """
    if not _gpu_demand_of(task).gpu_count:
        return False
    requirement = task.requirement
    for node in view:
        if not (node.gpu_owners and node.state.is_living):
            continue
        if requirement is not None and not meets_requirement(node, requirement, now):
            continue
        if not any(resource_stock_of(owner).gpus for owner in gpu_owners_of(view, node) if owner.state.is_living):
            return True
    return False
