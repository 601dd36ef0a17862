"""Chooses the node that a refusal names in its first line: the excluded node that comes nearest to fitting."""

from __future__ import annotations

from collections.abc import Sequence

from ..nodes.facts import Status
from ..rules.filter import Reason, ReasonKind
from ..rules.situation import Situation
from .feasibility import Excluded, is_lasting, lasting_first, missed_by, would_fit

# The reasons by which the caller has ruled a node out. Such a node is no help, however little else it lacks.
_UNWANTED = frozenset((ReasonKind.CONSTRAINT, ReasonKind.AVOIDED, ReasonKind.ANTI_AFFINITY, ReasonKind.LABEL_NEEDED))


def nearest_miss(excluded: Sequence[Excluded], situation: Situation) -> Excluded | None:
    """Returns the nearest node with its reasons, the decisive reason first. Returns None if there is no such node."""
    living = [pair for pair in excluded if not pair[0].state.is_gone]

    def distance(pair: Excluded) -> tuple[object, ...]:
        return _distance(pair, situation)

    # 1. A node that only has to become free.
    if busy := [pair for pair in living if _can_fit_later(pair)]:
        return lasting_first(min(busy, key=distance))
    # 2. A node that only has to be restarted.
    if gone := would_fit(excluded, situation):
        return gone[0].node, (gone[0].reason,)
    # 3. The node that lacks the least.
    return lasting_first(min(living, key=distance)) if living else None


def _can_fit_later(pair: Excluded) -> bool:
    node, reasons = pair
    return node.status == Status.COMPLETE and not any(is_lasting(node, reason) for reason in reasons)


def _distance(pair: Excluded, situation: Situation) -> tuple[object, ...]:
    """Returns the sort key of an excluded node. What waiting cannot cure weighs more than what it can."""
    node, reasons = pair
    demand = situation.task.demand
    kinds = {reason.kind for reason in reasons}
    lasting = [reason for reason in reasons if is_lasting(node, reason)]
    lacks_gpus = bool(demand and demand.gpu_count) and not (node.record and node.record.has_gpus)
    return (
        not _UNWANTED.isdisjoint(kinds),
        ReasonKind.AVOIDED in kinds,
        lacks_gpus,
        node.status != Status.COMPLETE,
        _conditions(lasting),
        sum(missed_by(node, reason) for reason in lasting),
        _conditions(reasons),
        sum(missed_by(node, reason) for reason in reasons),
        ReasonKind.AGENT_VERSION not in kinds,  # an upgrade is nearer than hardware that is missing altogether
        node.name,
        node.node_id,
    )


def _conditions(reasons: Sequence[Reason]) -> int:
    """Counts the conditions that fail. Each term of the requirement is one."""
    return sum(len(reason.terms) or 1 for reason in reasons)
