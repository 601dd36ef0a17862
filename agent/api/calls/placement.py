"""Calls that choose nodes: find, place, explain. Each reads one view and returns the age of its data."""

from __future__ import annotations

import functools
from collections.abc import Mapping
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
from ..answers import AT_ONCE_EACH, REVIEWED, Answer, Later, Pages, in_pages
from ..arguments import Argument
from ..node_maps import (
    LABELS,
    MAX_NODES,
    NO_LABELS,
    OPTIONAL_NODE,
    NodeMaps,
    named,
    node_to_map,
    rounded_age,
    view_map,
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
    is_explained,
    must_explain_one,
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
    arguments, token, view = request.arguments, request.agent.watchers.token, request.agent.view
    held = Snapshot(view, request.agent.now(), token)
    wanted = parse(arguments["requirement"], arguments["selector"])
    options = named(view, arguments["options"])
    if arguments["strict"]:
        options = attrs.evolve(options, strict=True)

    def search() -> Found:
        return find_suitable_nodes(view, wanted, arguments["limit"], now=held.now, options=options)

    if len(view) > AT_ONCE_EACH and _reads_each_node(wanted, options):
        return Later(lambda: _pages(held, wanted, options, search(), arguments))
    found = search()
    if not found.nodes and (arguments["explain"] or len(view) > _AT_ONCE):
        return Later(lambda: _pages(held, wanted, options, found, arguments))
    return _pages(held, wanted, options, found, arguments)


def _reads_each_node(wanted: PlacementRequirement, asked: Options) -> bool:
    """Returns True if the index alone cannot answer."""
    return any((asked.names_nodes, asked.prefer, asked.asks_for_a_set, asked.fallbacks, asked.key, wanted.node_keys))


def _pages(
    held: Snapshot, wanted: PlacementRequirement, options: Options, found: Found, arguments: Mapping[str, Any]
) -> Pages:
    """Returns the answer of `find`."""
    warnings, reasons = held.advice(wanted, options, found, review=arguments["review"], explain=arguments["explain"])
    about = view_map(held.view, held.now, held.token)
    head: Answer = {
        "total": found.matching,
        "known": about["known"],
        "isolated": held.view.isolated,
        "fallback": found.fallback,
        "view": about,
        "warnings": list(warnings),
        "explanation": reasons,
    }
    return in_pages(found.nodes, head, NodeMaps(arguments["labels"], held.now, held.view.here))


@query(TASK, OPTIONS, POLICY, EXPLAIN, _REVIEW, OPTIONAL_NODE, EXPLANATION_LIMIT, NO_LABELS)
def place(request: Request) -> Answer | Later:
    """Chooses the best node for a `task`, or several with `options.count`. Reserves nothing.

    `ok` is false if the task cannot be placed. `explain` says when the answer has an `explanation`: never, on failure,
    or always. With `review`, `warnings` name probable mistakes in the request. To reserve the node, use `place_claim`.
    """
    return _placed(request, request.arguments["explain"])


@query(OPTIONAL_TASK, REQUIREMENT, OPTIONS, POLICY, OPTIONAL_NODE, EXPLANATION_LIMIT)
def explain(request: Request) -> Answer | Later:
    """Explains which nodes fit a `requirement` or a `task`, and why the others do not.

    Give either a requirement, as for `find`, or a task, as for `place`. `node` adds a report about that node. `limit`
    shortens the lists of nodes.
    """
    arguments, asked = request.arguments, request.arguments["options"]
    is_of_task = arguments["task"] is not None
    must_explain_one(is_of_task=is_of_task, requirement=arguments["requirement"], seeded=asked.seeded)
    if is_of_task:
        return _placed(request, ALWAYS)
    token = request.agent.watchers.token
    held = Snapshot(request.agent.view, request.agent.now(), token)
    wanted, node = parse(arguments["requirement"]), held.node_id(arguments["node"])
    options = named(held.view, asked.options)

    def work() -> Answer:
        reasons = held.explain_find(wanted, options, node, arguments["limit"])
        return {"explanation": reasons, "view": view_map(held.view, held.now, held.token)}

    return Later(work)


class Placement(NamedTuple):
    """One placement with all its data, so that it can run in a thread."""

    held: Snapshot
    task: Task
    policy: Policy
    options: Options
    labels: bool | tuple[str, ...]
    review: bool

    @classmethod
    def of(cls, request: Request, options: Options) -> Placement:
        """Returns the placement of a request's task on the current view."""
        agent, arguments = request.agent, request.arguments
        token, now = agent.watchers.token, agent.now()
        held = Snapshot(agent.view, now, token, functools.partial(agent.histories.state, now, agent.unix()))
        labels, review = arguments.get("labels", False), arguments.get("review", False)
        return cls(held, arguments["task"], arguments["policy"], options, labels, review)

    def decide(self) -> Decision:
        return self.held.place(self.task, self.policy, self.options)

    def answer(self, decision: Decision) -> Answer:
        """Returns the outcome, the task, and the age of the data."""
        score = decision.ranking.scorer.score
        answer: Answer = {
            **decision_map(decision),
            "nodes": [
                self.row(node.record, score(node) if rank else decision.fit_score)
                for rank, node in enumerate(decision.chosen)
            ],
            "task": task_map(self.task),
            "view": view_map(self.held.view, self.held.now, self.held.token),
            "warnings": self._warnings(),
            "explanation": None,
        }
        other = decision.runner_up
        if answer["runner_up"] is not None and other is not None:
            answer["runner_up"] = self.row(other.record, score(other))
        return answer

    def explained(self, decision: Decision, when: str, node: str | None = None, cap: int = DEFAULT_CAP) -> Answer:
        """Returns `self.answer(decision)`, with an explanation if `when` (never, failure or always) asks for one."""
        answer = self.answer(decision)
        if is_explained(when, ok=decision.ok):
            answer["explanation"] = self.held.explain_decision(decision, node, cap)
        return answer

    def _warnings(self) -> list[str]:
        """Returns the warnings. Named nodes that do not exist are always reported."""
        if self.review:
            return list(
                likely_mistakes(self.held.view, self.task.requirement, self.options, of_task=True, most=REVIEWED)
            )
        return list(unknown_nodes(self.held.view, self.options))

    def row(self, record: NodeRecord | None, fit_score: int) -> dict[str, Any]:
        """Returns the map of a chosen node or of the runner-up, with its fit score, tier and age."""
        assert record is not None  # noqa: S101 - the facts of a view are made of its records
        return {
            **node_to_map(record, labels=self.labels, now=self.held.now, here=self.held.view.here),
            "fit_score": fit_score,
            "is_local": record.node_id == self.held.view.here,
            "tier": record.tier(self.held.now).name.lower(),
            "age_s": rounded_age(record.age(self.held.now)),
        }


def _placed(request: Request, when: str) -> Answer | Later:
    arguments, view = request.arguments, request.agent.view
    placement = Placement.of(request, placement_options(view, arguments["options"], request.agent.next_seed))
    node, cap = placement.held.node_id(arguments["node"]), arguments["limit"]
    if len(view) > _AT_ONCE:
        return Later(lambda: placement.explained(placement.decide(), when, node, cap))
    decision = placement.decide()
    if is_explained(when, ok=decision.ok):
        return Later(lambda: placement.explained(decision, when, node, cap))
    return placement.answer(decision)
