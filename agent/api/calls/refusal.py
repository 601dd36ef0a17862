"""Words the refusal of `reserve`: its first line, and the free capacity of each domain for a group with `same`."""

from __future__ import annotations

from collections import defaultdict

from ....capabilities.support.phrases import counted
from ....placement.claiming import room_now
from ....placement.explain.explanation import DEFAULT_CAP
from ....placement.explain.feasibility import Excluded, Verdict
from ....placement.explain.nearest import nearest_miss
from ....placement.explain.wording import reason_text
from ....placement.groups.parts import Part
from ....placement.groups.shape import GroupShape
from ....placement.index.view import View
from ....placement.nodes.domains import Value
from ....placement.nodes.node_record import NodeState
from ....placement.rules.filter import ReasonKind
from ....placement.rules.select import Decision
from ...reserving.request import Outcome
from ..registry import Answer

# The reasons that concern something else than the amounts of the request.
_NO_AMOUNTS = frozenset(
    (
        ReasonKind.CONSTRAINT,
        ReasonKind.ONLY_FOR,
        ReasonKind.AVOIDED,
        ReasonKind.ANTI_AFFINITY,
        ReasonKind.LABEL_NEEDED,
        ReasonKind.MISSING_TOOLS,
        ReasonKind.MAX_TIME,
        ReasonKind.NO_JOBS,
    )
)


def first_line(decision: Decision, outcome: Outcome, found: Verdict, view: View, named: tuple[str, str] | None) -> str:
    """Returns the gist of a refusal: what no node has, the nearest node, and what that node lacks.

    `named`: the word and the id of the only node that the request accepts.
    """
    task = decision.situation.task
    what = str((task.model is None and task.demand) or "what the task needs")
    if named is not None and ((node := view.get(named[1])) is None or node.state.is_gone):
        state = "is dead" if node is not None and node.state is NodeState.DEAD else "has left the cluster"
        return f"{named[0] if node is None else node.name} {state}, and cannot give {what}"

    # A node's own answer is more recent than the view.
    nearest = None
    cause = next(
        (f"{node.name}: {why}" for node, why in outcome.refusals if named or node.name not in outcome.silent), ""
    )
    if not cause and (nearest := nearest_miss(decision.filtered.excluded, decision.situation)):
        cause = f"{nearest[0].name}: {reason_text(nearest[1][0])}"
    if named is not None and cause:
        return cause
    head = _cut_short(decision, outcome, what) or _summary(decision, found, nearest, what)
    return f"{head}; {cause}" if cause else head


def _living_kinds(decision: Decision) -> list[list[ReasonKind]]:
    """Returns the kinds of the reasons against each living node that is excluded."""
    excluded = decision.filtered.excluded
    return [[reason.kind for reason in reasons] for node, reasons in excluded if not node.state.is_gone]


def _cut_short(decision: Decision, outcome: Outcome, what: str) -> str:
    """Says that a limit or a silent node has ended the search, so that some node may have the capacity; or else ""."""
    if outcome.gave_up:
        return f"the search for {what} gave up before it had asked every node{outcome.silence}"
    if full := _living_kinds(decision).count([ReasonKind.CLAIM_LIMIT]):
        return f"no node can give {what} now, with {counted(full, 'node')} at the limit of claims{outcome.silence}"
    if outcome.silent:
        return f"no node that answered has {what} free now{outcome.silence}"
    return ""


def _summary(decision: Decision, found: Verdict, nearest: Excluded | None, what: str) -> str:
    """Says what no node has. It blames the amounts only if the nearest node lacks an amount."""
    if found is Verdict.BUSY:
        return f"no node has {what} free now"
    if nearest is None:
        return f"no node can give {what}"
    node, reasons = nearest
    if node.state.is_gone:
        return "no living node is known to fit" if found is Verdict.UNKNOWN else "no living node fits"
    if all(ReasonKind.CONSTRAINT in kinds for kinds in _living_kinds(decision)) and found is Verdict.INFEASIBLE:
        return "no node meets the requirement"
    if reasons[0].kind in _NO_AMOUNTS:
        return "no node fits"
    return f"no node can give {what}"


def with_free_copies(places: Answer, decision: Decision, shape: GroupShape) -> Answer:
    """Returns the `places` of an explanation with `copies` for the labels of `same`: how many fit there now.

    A count of nodes would mislead, because one large node can hold more copies than several small ones.
    """
    if shape.copies == 1 or not shape.same:
        return places
    domains: dict[str, defaultdict[Value, list[Part]]] = {label: defaultdict(list) for label in shape.same}
    for part in room_now(decision, shape.copies, {}):
        for label, value in part.domains.same:
            domains[label][value].append(part)
    counted_places = dict(places)
    for label, by_value in domains.items():
        rows = [(shape.most_copies(parts), len(parts), value) for (_, value), parts in by_value.items()]
        rows.sort(key=lambda row: (-row[0], str(row[2])))
        counted_places[label] = [
            {"value": value, "nodes": nodes, "copies": copies} for copies, nodes, value in rows[:DEFAULT_CAP]
        ]
    return counted_places
