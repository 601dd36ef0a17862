"""Chooses the node that a refusal names in its first line: the excluded node that comes nearest to fitting."""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter
from typing import NamedTuple

from ..nodes.facts import NodeFacts, Status
from ..rules.filter import Reason, ReasonKind
from ..rules.situation import Situation
from .feasibility import Excluded, is_lasting, lasting_first, missed_by, would_fit

# The reasons which mean that the caller's own request excludes a node. Suggesting such a node would not help, even if
# it fits in every other way.
_UNWANTED = frozenset((ReasonKind.CONSTRAINT, ReasonKind.AVOIDED, ReasonKind.ANTI_AFFINITY, ReasonKind.LABEL_NEEDED))


def nearest_miss(excluded: Sequence[Excluded], situation: Situation) -> Excluded | None:
    """Returns the nearest node with its reasons, the decisive reason first. Returns None if there is no such node."""
    living = [(_distance(pair, situation), pair) for pair in excluded if not pair[0].state.is_gone]
    distance, nearest = min(living, key=itemgetter(0), default=(None, None))
    # A node that only has to be restarted is nearer than any node that can never fit.
    if (distance is None or distance.may_never_fit) and (gone := would_fit(excluded, situation)):
        return gone[0].node, (gone[0].reason,)
    return None if nearest is None else lasting_first(nearest)


class _Distance(NamedTuple):
    """The sort key of an excluded node. The smallest key is the nearest."""

    may_never_fit: bool
    details: tuple[object, ...]


def _distance(pair: Excluded, situation: Situation) -> _Distance:
    """Ranks a node last if the caller has ruled it out, or if it has none of the GPUs that the task needs.

    Among the other nodes, a permanent shortfall counts for more than a shortfall that ends when resources are released.
    """
    node, reasons = pair
    demand = situation.task.demand
    kinds = {reason.kind for reason in reasons}
    lasting: list[Reason] = []
    passing: list[Reason] = []
    for reason in reasons:
        (lasting if is_lasting(node, reason) else passing).append(reason)
    is_unknown = node.status != Status.COMPLETE
    details = (
        not _UNWANTED.isdisjoint(kinds),
        ReasonKind.AVOIDED in kinds,
        bool(demand and demand.gpu_count) and not (node.record and node.record.has_gpus),
        is_unknown,
        _missed(node, lasting),
        _missed(node, passing),
        ReasonKind.AGENT_VERSION not in kinds,  # a node that needs an upgrade ranks before a node without the hardware
        node.name,
    )
    return _Distance(may_never_fit=bool(lasting) or is_unknown, details=details)


def _missed(node: NodeFacts, reasons: Sequence[Reason]) -> tuple[int, float]:
    """Returns the number of conditions that fail, and by how much. Each term of the requirement is a condition."""
    return sum(len(reason.terms) or 1 for reason in reasons), sum(missed_by(node, reason) for reason in reasons)
