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
from ..nodes.only_for import is_admitted_by_only_for_setting
from ..request.task import Task
from ..resources.demand import Demand
from ..resources.fit import demand_fits
from .view import View

_ANY_GPU = Demand(gpu_milli=1)
# A dummy node without labels, for recognising purely negative conditions such as `node.name!=box`: it meets them.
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
    """Returns the node's record, changed to offer the GPUs that it normally grants only if asked for by name."""
    usage = node.usage
    return attrs.evolve(node, usage=usage._replace(named_only=())) if usage and usage.named_only else node


def offer_gpus_of_named_nodes(view: View, task: Task, *, names_gpus: bool = False) -> View:
    """Returns a view of the cluster that also offers the GPUs that this task unlocks by asking for them by name.

    An agent can hold back GPUs, and grant them only to claims that name the node or the GPUs. The nodes that the task
    names offer such GPUs. If the claim names specific GPUs (`names_gpus`), all nodes do.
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
    """Returns the node to send a claim to, when the caller has asked for the node `named`.

    That is normally `named` itself. A claim for GPUs may go to another agent on the same machine, which hands out the
    GPUs. It is redirected only while `named` is living and takes work.
    """
    if not (named.gpu_owners and demand.gpu_count and named.takes_work and named.state.is_living):
        return named
    wanted_gpu_numbers = {name for name in demand.named_gpus if isinstance(name, int)}
    demand_for_any_gpus = attrs.evolve(demand, named_gpus=())

    def suitability(node: NodeRecord) -> tuple[bool, ...]:
        """Returns a sort key. Having GPUs matters most, then having the requested ones, then having room."""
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
    """Yields (node, owner) for each node that suits a GPU task, but whose GPUs belong to an agent that does not.

    Several agents can share a machine, and only one of them, the owner, hands out each GPU. The task may require a
    label or runtime that the owner lacks.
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
        # The setting `only_for` dedicates an agent to work that asks for it. Check the node's setting if it has one,
        # and otherwise the owner's.
        if not is_admitted_by_only_for_setting(node if node.only_for else owner, requirement, now):
            continue
        # Go on only if the owner fails part of the requirement, but is otherwise able to take work.
        single_terms = (PlacementRequirement((term,)) for term in requirement.constraints)
        unmet_terms = [term for term in single_terms if not meets_requirement(owner, term, now)]
        if not (unmet_terms and owner.takes_work and owner.state.is_living):
            continue
        # Skip an owner that the task explicitly rules out, as with `node.name!=box`. Only such negative conditions hold
        # for the blank node.
        excludes_owner = any(meets_requirement(_BLANK_NODE, term, now) for term in unmet_terms)
        if not excludes_owner:
            yield node, owner


def view_with_owners_gpus(view: View, task: Task, now: float) -> View:
    """Returns a view of the cluster in which the nodes that suit the task show the GPUs available on their machine.

    Another agent on the same machine may hand out a node's GPUs. If the node meets the task's requirement and that
    agent does not, the node is shown with that agent's resource usage.
    """
    for node, owner in list(_nodes_with_ineligible_gpu_owner(view, task, now)):
        view = view.replace(attrs.evolve(node, usage=owner.usage, gpus_taken=owner.gpus_taken))
    return offer_gpus_of_named_nodes(view, task)


def extend_task_to_gpu_owners(view: View, task: Task, now: float) -> Task:
    """Widens a GPU task's requirement so that it also accepts the agents that hand out the matching nodes' GPUs.

    Several agents can share a machine, and only one of them, the owner, hands out each GPU. Use this for a claim that
    is not addressed to a particular node.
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

    # Build the requirement: (conditions that all owners meet) AND (the other conditions OR the node is an owner).
    terms = task.requirement.constraints
    met_by_owners = [
        term
        for term in terms
        if all(meets_requirement(owner, PlacementRequirement((term,)), now) for owner in listed_owners)
    ]
    remaining_terms = PlacementRequirement(term for term in terms if term not in met_by_owners)
    is_an_owner = PlacementRequirement().one_of("node.id", owner_ids)
    # The setting `only_for` dedicates an agent to work that asks for it. Asking by id does not count, but asking by
    # name does, so list the names too.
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
        # The node says that other agents own its GPUs. If no living one offers any, they are still changing hands.
        if not any(resource_stock_of(owner).gpus for owner in gpu_owners_of(view, node) if owner.state.is_living):
            return True
    return False
