"""Decides whether a request should wait for a real GPU, and not take the graphics of a processor.

The graphics of a Raspberry Pi or an Intel processor are offered as GPUs, and are nearly always free. But a job that
asks for any GPU would seldom run on them. Used by the agent's claims.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import chain

import attrs

from ..capabilities.requirement.requirement import PlacementRequirement, all_terms
from ..capabilities.requirement.terms import AnyOf, Devices, IsFalse, LacksLabel, OneOf
from ..capabilities.values.labels import LABELS
from .claiming import Part, Strategy, looking_full, most_copies, part_on, room_if_idle
from .index.view import View
from .models.gpu_state import UNIFIED_VENDORS
from .nodes.node_record import NodeRecord
from .nodes.stocks import stock_of
from .request.task import Task
from .resources.binding import Binding
from .resources.fit import copies_that_fit
from .rules.select import Decision

# A card, or a processor whose GPU runs models. As a term, it binds older agents too.
_VENDOR = OneOf("vendor", sorted(filter(None, UNIFIED_VENDORS)))
_REAL = Devices("gpu", where=[AnyOf([[IsFalse("unified")], [_VENDOR], [LacksLabel("vendor")]])])
_HAS_REAL = PlacementRequirement([_REAL])


def may_get_graphics(view: View, task: Task) -> bool:
    """Returns True if the task takes any GPU, and a node has only graphics. A model never gets those."""
    if not (task.demand and task.demand.gpu_count) or task.as_read().model is not None:
        return False
    terms = all_terms(() if task.requirement is None else task.requirement.constraints)
    if any(term.key.partition("_")[0] == "gpu" and (isinstance(term, Devices) or term.key in LABELS) for term in terms):
        return False
    return bool(view.index.where(view.index.present, "graphics", _has_only_graphics))


def _has_only_graphics(node: NodeRecord) -> bool:
    have = node.capabilities
    return have is not None and any(each.kind == "gpu" for each in have.devices) and not _HAS_REAL.satisfied_by(have)


def on_real_gpus(task: Task) -> Task:
    return attrs.evolve(task, requirement=(task.requirement or PlacementRequirement()).with_terms(_REAL))


def worker_claims(node: NodeRecord) -> set[str]:
    return {worker.claim_id for worker in (*node.runtimes, *node.starting) if worker.claim_id}


def idle_room(decision: Decision, view: View, copies: int) -> list[Part]:
    """Returns the result of `room_if_idle`. For one copy, a node without workers is enough, and is found sooner."""
    parts = chain((part_on(decision, node) for node in decision.chosen), looking_full(decision, view))
    plain = next((part for part in parts if not worker_claims(part.node)), None) if copies == 1 else None
    return room_if_idle(decision, view, copies) if plain is None else [plain]


def fits_beside_workers(
    idle: Sequence[Part], held: Mapping[str, Collection[int]], copies: int, strategy: Strategy
) -> bool:
    """Returns True if the copies fit once all batch work has ended. A worker's GPU may never become free.

    `idle`: the result of `idle_room`. `held`: the numbers of the workers' GPUs, by node id.
    """

    def beside_workers(part: Part) -> Part:
        if not (numbers := held.get(part.node.node_id)):
            return part
        binding = Binding(without=tuple(numbers))
        return part._replace(copies=copies_that_fit(stock_of(part.node).idle(), part.demand, binding, part.copies)[0])

    return most_copies(list(map(beside_workers, idle)), strategy) >= copies
