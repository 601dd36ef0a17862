"""Restricts a job's requirement to suitable GPUs: those that vLLM supports, or those that a Slurm script names.

A GPU model or compute capability in the user's own requirement takes precedence.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ....capabilities.language.parser import parse_requirement
from ....capabilities.requirement import gpu_constraints
from ....capabilities.requirement.requirement import PlacementRequirement
from ....capabilities.requirement.slurm_features import models_of_gpu_type, requirement_for_features
from ....capabilities.requirement.terms import OneOf
from ....capabilities.values.devices import DeviceGroup
from ....capabilities.values.errors import RequirementError
from ...client.client import Client
from ..model.options import JobOptions
from .closed_nodes import without_nodes_reserved_for_other_work

gpus_too_old_message: Callable[[str, int], str] = gpu_constraints.gpus_too_old_message


def options_restricted_to_compute_capability(agent: Client, options: JobOptions, minimum: int) -> JobOptions | None:
    """Returns the options, restricted to NVIDIA GPUs of at least this compute capability and other vendors' GPUs.

    Returns None if all GPUs that the job could get are too old.
    """
    gpus = _candidate_gpus(agent, options)
    requirement = _parsed_requirement(options)
    restricted = gpu_constraints.with_min_compute(requirement, gpus, minimum)
    if restricted is None:
        return None
    if restricted is requirement:
        return options
    return options.replace(require=str(restricted))


def options_restricted_to_gpu_type(agent: Client, options: JobOptions, gpu_type: str) -> JobOptions | None:
    """Returns the options, restricted to the GPU models that match a Slurm GPU type such as `a100`.

    Returns None if no node for the job has such a GPU.
    """
    models = sorted(models_of_gpu_type(_candidate_gpus(agent, options), gpu_type))
    if not models:
        return None
    restricted = gpu_constraints.with_gpu_condition(_parsed_requirement(options), OneOf("model", models))
    return options.replace(require=str(restricted))


def options_restricted_to_features(
    agent: Client, options: JobOptions, feature_sets: Sequence[frozenset[str]], *, picks_one_set: bool
) -> JobOptions | None:
    """Returns the options with a requirement for Slurm features, such as GPU types, or None if no node has them."""
    nodes = [node.capabilities for node in agent.members(states=("alive", "suspect", "dead"))]
    requirement = requirement_for_features(feature_sets, nodes, picks_one_set=picks_one_set)
    return None if requirement is None else options.replace(require=str(requirement))


def selects_gpu_model(options: JobOptions) -> bool:
    return gpu_constraints.selects_gpu_model(_parsed_requirement(options))


def needs_gpu(text: str) -> bool:
    """Returns True if only a node with a GPU can satisfy this requirement."""
    try:
        return any(map(gpu_constraints.needs_gpu, parse_requirement(text).constraints))
    except RequirementError:  # the agent reports the invalid requirement later
        return False


def _candidate_gpus(agent: Client, options: JobOptions) -> list[DeviceGroup]:
    """Returns the GPUs of the nodes on which the job may run. The agent raises if the requirement is invalid."""
    nodes = agent.members(options.require or "", states=("alive", "suspect", "dead"))
    named = options.node or ""
    if not named:
        nodes = without_nodes_reserved_for_other_work(agent, options.require or "", nodes)
    return [
        group
        for node in nodes
        if (node.name.lower() == named.lower() or node.node_id.startswith(named)) and node.name not in options.avoid
        for group in node.capabilities.devices
        if group.kind == "gpu"
    ]


def _parsed_requirement(options: JobOptions) -> PlacementRequirement:
    return parse_requirement(options.require or "")
