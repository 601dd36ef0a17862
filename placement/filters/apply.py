"""Applies all rules to single nodes, and says of a reason what it means and whether waiting helps."""

from __future__ import annotations

from collections.abc import Iterable

import attrs

from ...capabilities.requirement.requirement import PlacementRequirement
from ..nodes.derive import facts_of
from ..nodes.facts import NodeFacts, allocatable_if_idle_mb
from ..nodes.node_record import NodeRecord
from ..request.task import Task
from ..resources.fit_texts import shortage_text
from ..situation import Situation
from . import admission, availability, health, labels, memory, resources
from .rule import FilterRule, Reason
from .table import ReasonKind

RULES = (*availability.RULES, *labels.RULES, *health.RULES, *memory.RULES, *resources.RULES, *admission.RULES)
"""All rules, in the order in which their reasons are reported."""
WORDINGS = {wording.kind: wording for rule in RULES for wording in rule.wordings}


@attrs.frozen
class Filtered:
    """The eligible and the excluded nodes, each in input order."""

    eligible: tuple[NodeFacts, ...]
    excluded: tuple[tuple[NodeFacts, tuple[Reason, ...]], ...]


def filter_candidates(nodes: Iterable[NodeFacts], situation: Situation) -> Filtered:
    """Splits the nodes into eligible and excluded. Each excluded node comes with all reasons for its exclusion."""
    eligible: list[NodeFacts] = []
    excluded: list[tuple[NodeFacts, tuple[Reason, ...]]] = []
    everyone = tuple(nodes)
    situation = situation.among(everyone)
    rules = _rules_that_apply(situation)
    for node in everyone:
        reasons = _reasons_by_rules(rules, node, situation)
        if reasons:
            excluded.append((node, reasons))
        else:
            eligible.append(node)
    return Filtered(tuple(eligible), tuple(excluded))


def reasons_against(node: NodeFacts, situation: Situation) -> tuple[Reason, ...]:
    """Returns all reasons why the node cannot take the task; empty when it can."""
    return _reasons_by_rules(_rules_that_apply(situation), node, situation)


def reasons_to_refuse_requirement(
    record: NodeRecord, requirement: PlacementRequirement | None, now: float
) -> list[Reason]:
    """Returns why the node, once it runs, would take no work with this requirement, however much it has free."""
    reasons = reasons_against(facts_of(record, ""), Situation(Task(requirement=requirement), now=now, query=True))
    return [reason for reason in reasons if reason.kind is not ReasonKind.STATUS]


def _rules_that_apply(situation: Situation) -> list[FilterRule]:
    return [rule for rule in RULES if rule.asks(situation)]


def _reasons_by_rules(rules: Iterable[FilterRule], node: NodeFacts, situation: Situation) -> tuple[Reason, ...]:
    reasons: list[Reason] = []
    for rule in rules:
        found = rule.check(node, situation)
        if rule is resources.described_need_reasons:  # a description may repeat what the task's fields request
            reported = {reason.kind for reason in reasons}
            found = [reason for reason in found if reason.kind not in reported]
        reasons += found
    return tuple(reasons)


def reason_text(reason: Reason) -> str:
    """Returns the reason as a sentence without the node's name."""
    if reason.shortage is not None:
        return shortage_text(reason.shortage)
    text = WORDINGS[reason.kind].text
    return text if isinstance(text, str) else text(reason)


def is_permanent_reason(node: NodeFacts, reason: Reason) -> bool:
    """Returns True if this reason for excluding the node will not go away by waiting, such as a missing tool."""
    return WORDINGS[reason.kind].is_permanent or exceeds_capacity(node, reason)


def is_temporary_shortage(node: NodeFacts, reason: Reason) -> bool:
    """Returns True if the reason to exclude the node would end once its current work has finished.

    That holds only for a shortage of resources, and for a reached limit on the number of claims.
    """
    is_amount = reason.shortage is not None or reason.no_room is not None or reason.kind in memory.KINDS
    return (is_amount or reason.kind is ReasonKind.CLAIM_LIMIT) and not exceeds_capacity(node, reason)


def exceeds_capacity(node: NodeFacts, reason: Reason) -> bool:
    """Returns True if the reason says that the task needs more of a resource than the node has even when idle."""
    if reason.shortage is not None:
        return reason.shortage.is_lasting
    if reason.no_room is not None:
        return reason.no_room.is_lasting
    if reason.kind not in memory.KINDS or node.resources is None or not isinstance(reason.wanted, int):
        return False
    total = node.resources.ram_total_mb
    return total > 0 and reason.wanted > allocatable_if_idle_mb(total, 0, node.system_reserve_mb)
