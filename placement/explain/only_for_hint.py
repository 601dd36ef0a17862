"""Tells a request that is refused or waits how it could get a node with `node.only_for`."""

from __future__ import annotations

from ..index.preselect import preselect_by_requirement
from ..index.view import View
from ..nodes.derive import facts_of
from ..rules.filter import ReasonKind, is_temporary_shortage, reasons_against
from ..rules.select import Decision
from .reason_texts import reason_text

# Limit of the nodes that are judged. Each waiting request asks again and again, and a pool may have thousands.
_MAX_JUDGED = 64


def only_for_hint(decision: Decision, view: View) -> str:
    """Names a node that could run the task if the task asked for it; a free one if possible. Returns "" for none."""
    index, situation = view.index, decision.situation
    mask = index.with_only_for & index.living & index.schedulable
    if situation.task.requirement is not None:
        mask &= preselect_by_requirement(index, situation.task.requirement)[0]
    hints: list[tuple[int, str]] = []
    for each in index.indexed_nodes.items_in_mask(mask)[:_MAX_JUDGED]:
        node = facts_of(each.record, view.here)
        reasons = reasons_against(node, situation)
        lasting = [reason for reason in reasons if not is_temporary_shortage(node, reason)]
        if [reason.kind for reason in lasting] == [ReasonKind.ONLY_FOR]:
            hints.append((len(reasons), f"{node.name}: {reason_text(lasting[0])}"))
    return min(hints)[1] if hints else ""
