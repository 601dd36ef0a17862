"""Calls that choose nodes: find, place, explain. Each reads one view and returns the age of its data.

The registry loads these calls through `table`. `place_claim` reuses `Placement`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import attrs

from ....capabilities.requirement.requirement import PlacementRequirement
from ....capabilities.values.checks import flag, integer
from ....placement.explain.explanation import DEFAULT_CAP
from ....placement.explain.warnings import likely_mistakes, unknown_nodes
from ....placement.find import Found, find_suitable_nodes
from ....placement.nodes.node_record import NodeRecord
from ....placement.request.options import Options
from ....placement.request.policy import Policy
from ....placement.request.task import Task
from ....placement.rules.select import Decision
from ....placement.wire.replies import decision_map
from ..answer_forms import AT_ONCE_EACH, REVIEWED, Answer, Later, Pages, in_pages
from ..arguments import Argument
from ..node_maps import (
    LABELS,
    MAX_NODES,
    NO_LABELS,
    OPTIONAL_NODE,
    NodeMaps,
    node_to_map,
    rounded_age,
    view_map,
    with_node_ids,
)
from ..registry import Request, query
from ..task_arguments import (
    ALWAYS,
    EXPLAIN,
    FIND_OPTIONS,
    OPTIONAL_TASK,
    OPTIONS,
    POLICY,
    REQUIREMENT,
    TASK,
    check_explain_arguments,
    is_explained,
    parse,
    task_map,
)
from .snapshot import EXPLANATION_LIMIT, Snapshot, placement_options

# Limit of nodes for a placement in the event loop. Larger placements take milliseconds, and run in a thread.
_AT_ONCE = 200

_REVIEW = Argument("review", flag, default=False)


@query(
    REQUIREMENT,
    Argument("selector", REQUIREMENT.check, default=""),
    Argument("limit", integer(1, MAX_NODES), default=None),
    Argument("strict", flag, default=False),
    FIND_OPTIONS,
    _REVIEW,
    Argument("explain", flag, default=False),
    LABELS,
)
def find(request: Request) -> Pages | Later:
    """Returns the nodes that satisfy the `requirement` and take new work, least loaded first.

    `selector` is a Kubernetes label selector that the nodes must match too. If no node is found, `warnings` name
    probable mistakes in the request, and `explain` adds an `explanation`. With `review`, the agent looks for such
    mistakes also when it finds nodes.
    """
    arguments, snapshot = request.arguments, Snapshot.of(request.agent)
    view = snapshot.view
    wanted = parse(arguments["requirement"], arguments["selector"])
    options = with_node_ids(view, arguments["options"])
    if arguments["strict"]:
        options = attrs.evolve(options, strict=True)

    def search() -> Found:
        return find_suitable_nodes(view, wanted, arguments["limit"], now=snapshot.now, options=options)

    def answer(found: Found) -> Pages:
        warnings, reasons = snapshot.advice(
            wanted, options, found, review=arguments["review"], explain=arguments["explain"]
        )
        head: Answer = {
            "total": found.matching,
            "known": len(view),
            "isolated": view.isolated,
            "fallback": found.fallback,
            "view": view_map(view, snapshot.now, snapshot.token),
            "warnings": list(warnings),
            "explanation": reasons,
        }
        return in_pages(found.nodes, head, NodeMaps(arguments["labels"], snapshot.now, view.here))

    if len(view) > AT_ONCE_EACH and _reads_each_node(wanted, options):
        return Later(lambda: answer(search()))
    found = search()
    if not found.nodes and (arguments["explain"] or len(view) > _AT_ONCE):
        return Later(lambda: answer(found))
    return answer(found)


def _reads_each_node(wanted: PlacementRequirement, asked: Options) -> bool:
    """Returns True if the index alone cannot answer."""
    return any((asked.names_nodes, asked.prefer, asked.asks_for_a_set, asked.fallbacks, asked.key, wanted.node_keys))


@query(TASK, OPTIONS, POLICY, EXPLAIN, _REVIEW, OPTIONAL_NODE, EXPLANATION_LIMIT, NO_LABELS)
def place(request: Request) -> Answer | Later:
    """Chooses the best node for a `task`, or several with `options.count`. Reserves nothing.

    `ok` is false if the task cannot be placed. `explain` says when the answer has an `explanation`: never, on failure,
    or always. With `review`, `warnings` name probable mistakes in the request. To reserve the node, use `place_claim`.
    """
    return _place(request, request.arguments["explain"])


@query(OPTIONAL_TASK, REQUIREMENT, OPTIONS, POLICY, OPTIONAL_NODE, EXPLANATION_LIMIT)
def explain(request: Request) -> Answer | Later:
    """Explains which nodes fit a `requirement` or a `task`, and why the others do not.

    Give either a requirement, as for `find`, or a task, as for `place`. `node` adds a report about that node. `limit`
    shortens the lists of nodes.
    """
    arguments, asked = request.arguments, request.arguments["options"]
    has_task = arguments["task"] is not None
    check_explain_arguments(has_task=has_task, requirement=arguments["requirement"], seeded=asked.seeded)
    if has_task:
        return _place(request, ALWAYS)
    snapshot = Snapshot.of(request.agent)
    wanted, node = parse(arguments["requirement"]), snapshot.node_id(arguments["node"])
    options = with_node_ids(snapshot.view, asked.options)

    def work() -> Answer:
        reasons = snapshot.explain_find(wanted, options, node, arguments["limit"])
        return {"explanation": reasons, "view": view_map(snapshot.view, snapshot.now, snapshot.token)}

    return Later(work)


class Placement(NamedTuple):
    """One placement with all its data, so that it can run in a thread."""

    snapshot: Snapshot
    task: Task
    policy: Policy
    options: Options
    labels: bool | tuple[str, ...]
    review: bool

    @classmethod
    def of(cls, request: Request, options: Options) -> Placement:
        """Returns the placement of a request's task on the current view."""
        snapshot, arguments = Snapshot.of(request.agent), request.arguments
        labels, review = arguments.get("labels", False), arguments.get("review", False)
        return cls(snapshot, arguments["task"], arguments["policy"], options, labels, review)

    def decide(self) -> Decision:
        return self.snapshot.place(self.task, self.policy, self.options)

    def answer(self, decision: Decision, when: str, node: str | None = None, cap: int = DEFAULT_CAP) -> Answer:
        """Returns the answer of `place`, with an explanation if `when` (never, failure or always) asks for one."""
        snapshot, score = self.snapshot, decision.ranking.scorer.score
        answer: Answer = {
            **decision_map(decision),
            "nodes": [
                self.row(chosen.record, score(chosen) if rank else decision.fit_score)
                for rank, chosen in enumerate(decision.chosen)
            ],
            "task": task_map(self.task),
            "view": view_map(snapshot.view, snapshot.now, snapshot.token),
            "warnings": list(self._warnings()),
            "explanation": snapshot.explain_decision(decision, node, cap)
            if is_explained(when, ok=decision.ok)
            else None,
        }
        other = decision.runner_up
        if answer["runner_up"] is not None and other is not None:
            answer["runner_up"] = self.row(other.record, score(other))
        return answer

    def _warnings(self) -> Iterable[str]:
        """Returns the warnings. Named nodes that do not exist are always reported."""
        if self.review:
            return likely_mistakes(self.snapshot.view, self.task.requirement, self.options, of_task=True, most=REVIEWED)
        return unknown_nodes(self.snapshot.view, self.options)

    def row(self, record: NodeRecord | None, fit_score: int) -> dict[str, Any]:
        """Returns the map of a chosen node or of the runner-up, with its fit score, tier and age."""
        assert record is not None  # noqa: S101 - the facts of a view are made of its records
        return {
            **node_to_map(record, labels=self.labels, now=self.snapshot.now, here=self.snapshot.view.here),
            "fit_score": fit_score,
            "is_local": record.node_id == self.snapshot.view.here,
            "tier": record.tier(self.snapshot.now).name.lower(),
            "age_s": rounded_age(record.age(self.snapshot.now)),
        }


def _place(request: Request, when: str) -> Answer | Later:
    arguments, view = request.arguments, request.agent.view
    placement = Placement.of(request, placement_options(view, arguments["options"], request.agent.next_seed))
    node, cap = placement.snapshot.node_id(arguments["node"]), arguments["limit"]
    if len(view) > _AT_ONCE:
        return Later(lambda: placement.answer(placement.decide(), when, node, cap))
    decision = placement.decide()
    if is_explained(when, ok=decision.ok):
        return Later(lambda: placement.answer(decision, when, node, cap))
    return placement.answer(decision, when)
