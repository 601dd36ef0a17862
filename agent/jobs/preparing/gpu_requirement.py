"""Narrows a job's requirement to the cards that it implies: those that vLLM runs on, or a Slurm script's GPU type.

A model or compute capability in the user's own requirement wins. If the nodes have no such card, nothing is added.
"""

from __future__ import annotations

from ....capabilities.language.parser import parse_requirement
from ....capabilities.requirement import gpu_constraints
from ....capabilities.requirement.requirement import PlacementRequirement
from ....capabilities.requirement.review import WarningKind, review
from ....capabilities.requirement.terms import OneOf
from ....capabilities.values.devices import DeviceGroup, model_matches_name
from ....capabilities.values.errors import RequirementError
from ...client.client import Client
from ..model.options import JobOptions
from .closed_nodes import without_closed_nodes

too_old_text = gpu_constraints.gpus_too_old_message


def require_compute_capability(agent: Client, options: JobOptions, minimum: int) -> JobOptions | None:
    """Returns the options for cards of this compute capability, or of another vendor. None: all cards are too old."""
    found, own = _candidate_gpus(agent, options), _parsed_requirement(options)
    if (usable := gpu_constraints.with_min_compute(own, found, minimum)) is None:
        return None
    return options if usable is own else options.replace(require=str(usable))


def require_gpu_type(agent: Client, options: JobOptions, gpu_type: str) -> JobOptions | None:
    """Returns the options for the cards of a type of Slurm's. None: the job's nodes have no such card."""
    models = sorted(
        {
            card.model
            for card in _candidate_gpus(agent, options)
            if card.model and model_matches_name(card.model, gpu_type)
        }
    )
    if gpu_constraints.selects_gpu_model(own := _parsed_requirement(options)):
        return options
    return (
        options.replace(require=str(gpu_constraints.with_gpu_condition(own, OneOf("model", models))))
        if models
        else None
    )


def requirement_warnings(text: str, *, has_no_gpu: bool) -> list[str]:
    try:
        requirement = parse_requirement(text)
    except RequirementError:  # the agent reports it
        return []
    hints = [str(warning) for warning in review(requirement, ()) if warning.kind is WarningKind.NO_UNIT]
    if has_no_gpu and any(map(gpu_constraints.needs_gpu, requirement.constraints)):
        hints.append("--require only selects the node, so the job gets no GPU; add --gpus 1 (--gpus 0 for the CPU)")
    return hints


def _candidate_gpus(agent: Client, options: JobOptions) -> list[DeviceGroup]:
    """Returns the GPUs of the nodes on which the job may run. The agent raises if the requirement is invalid."""
    nodes = agent.members(options.require or "", states=("alive", "suspect", "dead"))
    named = options.node or ""
    if not named:
        nodes = without_closed_nodes(agent, options.require or "", nodes)
    return [
        group
        for node in nodes
        if (node.name.lower() == named.lower() or node.node_id.startswith(named)) and node.name not in options.avoid
        for group in node.capabilities.devices
        if group.kind == "gpu"
    ]


def _parsed_requirement(options: JobOptions) -> PlacementRequirement:
    return parse_requirement(options.require or "")
