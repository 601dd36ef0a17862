"""Narrows a job's requirement to the cards that it implies: those that vLLM runs on, or a Slurm script's GPU type.

A model or compute capability in the user's own requirement wins. If the nodes have no such card, nothing is added.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

import attrs

from ...capabilities.language.parser import parse_requirement
from ...capabilities.requirement.requirement import PlacementRequirement, all_terms
from ...capabilities.requirement.terms import AnyOf, Constraint, Devices, MaxInt, Not, OneOf, Term
from ...capabilities.values.devices import DeviceGroup, model_slug
from ..client.client import Client
from .options import JobOptions

_OF_CARDS = frozenset({"model", "compute", "gpu_name", "gpu_models", "gpu_compute_capability"})


def with_compute(agent: Client, options: JobOptions, least: int) -> JobOptions | None:
    """Returns the options for cards of this compute capability, or of another vendor. None: all cards are too old."""
    cards = _cards(agent, options)
    if _chooses_cards(options) or not any(card.compute for card in cards):
        return options
    if all(card.compute and card.compute < least for card in cards):
        return None
    return _narrowed(options, Not(MaxInt("compute", least - 1)))


def with_type(agent: Client, options: JobOptions, gpu_type: str) -> JobOptions | None:
    """Returns the options for the cards of a type of Slurm's. None: the job's nodes have no such card."""
    models = sorted({card.model for card in _cards(agent, options) if card.model and is_of_type(card.model, gpu_type)})
    if _chooses_cards(options):
        return options
    return _narrowed(options, OneOf("model", models)) if models else None


def is_of_type(model: str, gpu_type: str) -> bool:
    """Each site names its types: `a100`, `a100_80gb`, `rtx3090`. Only whole words count, so `a10` is no A100."""
    words, wanted = model.split("-"), model_slug(gpu_type).split("-")
    if "mig" in words and not any(re.fullmatch("mig|[1-7]g", word) for word in wanted):
        return False
    joined = {"".join(words[first:end]) for end in range(len(words) + 1) for first in range(end)}
    return joined.issuperset(wanted)


def _cards(agent: Client, options: JobOptions) -> list[DeviceGroup]:
    """Returns the GPUs of the nodes on which the job may run. The agent raises if the requirement is invalid."""
    nodes = agent.members(options.require or "", states=("alive", "suspect", "dead"))
    named = options.node or ""
    return [
        group
        for node in nodes
        if (node.name.lower() == named.lower() or node.node_id.startswith(named))
        and node.name not in (options.avoid or ())
        for group in node.capabilities.devices
        if group.kind == "gpu"
    ]


def _chooses_cards(options: JobOptions) -> bool:
    return not _OF_CARDS.isdisjoint(_keys(parse_requirement(options.require or "").constraints))


def _keys(terms: Iterable[Constraint]) -> Iterator[str]:
    for term in all_terms(terms):
        yield from _keys(term.where) if isinstance(term, Devices) else [term.key]


def _narrowed(options: JobOptions, condition: Term) -> JobOptions:
    terms = _with_condition(parse_requirement(options.require or "").constraints, condition)
    return options.but(require=str(PlacementRequirement(terms)))


def _with_condition(terms: Iterable[Constraint], condition: Term) -> list[Constraint]:
    """Puts the condition into each `gpu[...]`, or adds one. A further `gpu[...]` would ask for a further card."""
    found = list(terms)
    if not any(map(_has_gpu_term, found)):
        return [*found, Devices("gpu", where=[condition])]
    for at, term in enumerate(found):
        if isinstance(term, Devices) and term.kind == "gpu":
            found[at] = attrs.evolve(term, where=(*term.where, condition))
        elif isinstance(term, AnyOf) and _has_gpu_term(term):
            found[at] = AnyOf(_with_condition(each, condition) for each in term.alternatives)
    return found


def _has_gpu_term(term: Constraint) -> bool:
    return any(isinstance(each, Devices) and each.kind == "gpu" for each in all_terms([term]))
