"""Calls that choose nodes: find, place, explain. Each reads one view and returns the age of its data."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import attrs

from ....capabilities.requirement.requirement import PlacementRequirement
from ....capabilities.values.checks import flag, integer, text
from ....placement.experience.cluster_state import ClusterState
from ....placement.explain.explanation import DEFAULT_CAP, explain_decision, explain_find
from ....placement.explain.warnings import likely_mistakes, unknown_nodes
from ....placement.find import Found, find_suitable_nodes
from ....placement.index.view import View
from ....placement.nodes.node_record import NodeRecord
from ....placement.placing import place as place_task
from ....placement.request.options import NO_OPTIONS, Options
from ....placement.request.policy import Policy
from ....placement.request.task import Task
from ....placement.rules.select import Decision
from ....placement.wire.replies import decision_map, explanation_map
from .. import task_arguments as checks
from ..answers import AT_ONCE_EACH, REVIEWED, Answer, Later, Pages
from ..arguments import Argument
from ..node_maps import (
    LABELS,
    NODE,
    NodeMaps,
    find_node,
    in_pages,
    named,
    node_to_map,
    rounded_age,
    view_map,
    with_whole_nodes,
)
from ..registry import Call, Query, Request
from ..task_arguments import ALWAYS, NEVER, REQUIREMENT_BYTES, CallOptions, parse

# A limit above the size of any cluster.
_MANY = 1_000_000
# Limit of nodes for a placement in the event loop. Larger placements take milliseconds, and run in a thread.
_AT_ONCE = 200


def find(request: Request) -> Pages | Later:
    """Returns the nodes that satisfy the requirement, least loaded first. With `explain`, says why there are none.

    `selector`: a Kubernetes label selector that must hold too. `warnings` about probable mistakes come
    when no node was found, or with `review`.
    """
    arguments, token = request.arguments, request.agent.watchers.token
    view, now = request.agent.view, request.agent.now()
    wanted = parse(arguments["requirement"], arguments["selector"])
    options = named(view, arguments["options"])
    if arguments["strict"]:
        options = attrs.evolve(options, strict=True)
    query = _FindCall(view, wanted, options, now, token, arguments)
    if len(view) > AT_ONCE_EACH and query.reads_each_node:
        return Later(lambda: query.answer(query.search()))
    found = query.search()
    is_slow = not found.nodes and (arguments["explain"] or len(view) > _AT_ONCE)
    return Later(lambda: query.answer(found)) if is_slow else query.answer(found)


class _FindCall(NamedTuple):
    """One call of `find` with all its data, so that it can run in a thread."""

    view: View
    wanted: PlacementRequirement
    options: Options
    now: float
    token: str
    arguments: Mapping[str, Any]

    @property
    def reads_each_node(self) -> bool:
        """True if the index alone cannot answer."""
        asked = self.options
        return any(
            (asked.names_nodes, asked.prefer, asked.asks_for_a_set, asked.fallbacks, asked.key, self.wanted.node_keys)
        )

    def search(self) -> Found:
        return find_suitable_nodes(self.view, self.wanted, self.arguments["limit"], now=self.now, options=self.options)

    def answer(self, found: Found) -> Pages:
        view, wanted, options, now, token, arguments = self
        about = view_map(view, now, token)
        head: Answer = {
            "total": found.matching,
            "known": about["known"],
            "isolated": view.isolated,
            "fallback": found.fallback,
            "view": about,
            "warnings": [],
            "explanation": None,
        }
        if arguments["review"] or not found.nodes:
            head["warnings"] = list(likely_mistakes(view, wanted, options, most=REVIEWED))
        if arguments["explain"] and not found.nodes:
            explanation = explain_find(view, wanted, now=now, options=options)
            head["explanation"] = with_whole_nodes(explanation_map(explanation), view, now)
        return in_pages(found.nodes, head, NodeMaps(arguments["labels"], now, view.here))


def place(request: Request) -> Answer | Later:
    """Chooses the node, or nodes, for a task.

    `explain`: add reasons. `review`: add warnings about probable mistakes.
    """
    return _placed(request, request.arguments["explain"])


def explain(request: Request) -> Answer | Later:
    """Explains the answer of `find` (for a `requirement`) or `place` (for a `task`). `node`: also explain this node."""
    arguments, asked = request.arguments, request.arguments["options"]
    is_of_task = arguments["task"] is not None
    checks.must_explain_one(is_of_task=is_of_task, requirement=arguments["requirement"], seeded=asked.seeded)
    if is_of_task:
        return _placed(request, ALWAYS)
    agent = request.agent
    token, view, now = agent.watchers.token, agent.view, agent.now()
    wanted, node = parse(arguments["requirement"]), _node_id(view, arguments["node"])
    options = named(view, asked.options)

    def work() -> Answer:
        explanation = explain_find(view, wanted, now=now, options=options, node=node, cap=arguments["limit"])
        return {
            "explanation": with_whole_nodes(explanation_map(explanation), view, now),
            "view": view_map(view, now, token),
        }

    return Later(work)


class Placement(NamedTuple):
    """One placement with all its data, so that it can run in a thread."""

    view: View
    task: Task
    state: Callable[[], ClusterState]
    policy: Policy
    options: Options
    now: float
    token: str
    labels: bool | tuple[str, ...]
    review: bool

    @classmethod
    def of(cls, request: Request, options: Options) -> Placement:
        """Returns the placement of a request's task on the current view."""
        agent, arguments = request.agent, request.arguments
        token, now = agent.watchers.token, agent.now()
        state = functools.partial(agent.histories.state, now, agent.unix())
        labels, review = arguments.get("labels", False), arguments.get("review", False)
        return cls(agent.view, arguments["task"], state, arguments["policy"], options, now, token, labels, review)

    def decide(self) -> Decision:
        return place_task(self.view, self.task, self.state(), self.policy, now=self.now, options=self.options)

    def answer(self, decision: Decision) -> Answer:
        """Returns the outcome, the task, and the age of the data."""
        score = decision.ranking.scorer.score
        answer: Answer = {
            **decision_map(decision),
            "nodes": [
                self.row(node.record, score(node) if rank else decision.fit_score)
                for rank, node in enumerate(decision.chosen)
            ],
            "task": checks.task_map(self.task),
            "view": view_map(self.view, self.now, self.token),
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
        if checks.is_explained(when, ok=decision.ok):
            explanation = explain_decision(decision, self.view, node=node, cap=cap)
            answer["explanation"] = with_whole_nodes(explanation_map(explanation), self.view, self.now)
        return answer

    def _warnings(self) -> list[str]:
        """Returns the warnings. Named nodes that do not exist are always reported."""
        if self.review:
            return list(likely_mistakes(self.view, self.task.requirement, self.options, of_task=True, most=REVIEWED))
        return list(unknown_nodes(self.view, self.options))

    def row(self, record: NodeRecord | None, fit_score: int) -> dict[str, Any]:
        """Returns the map of a chosen node or of the runner-up, with its fit score, tier and age."""
        assert record is not None  # noqa: S101 - the facts of a view are made of its records
        return {
            **node_to_map(record, labels=self.labels, now=self.now, here=self.view.here),
            "fit_score": fit_score,
            "is_local": record.node_id == self.view.here,
            "tier": record.tier(self.now).name.lower(),
            "age_s": rounded_age(record.age(self.now)),
        }


def _placed(request: Request, when: str) -> Answer | Later:
    arguments, view = request.arguments, request.agent.view
    asked: CallOptions = arguments["options"]
    seed = asked.options.seed if asked.seeded else request.agent.next_seed()
    placement = Placement.of(request, named(view, attrs.evolve(asked.options, seed=seed)))
    node, cap = _node_id(view, arguments["node"]), arguments["limit"]
    if len(view) > _AT_ONCE:
        return Later(lambda: placement.explained(placement.decide(), when, node, cap))
    decision = placement.decide()
    if checks.is_explained(when, ok=decision.ok):
        return Later(lambda: placement.explained(decision, when, node, cap))
    return placement.answer(decision)


def _node_id(view: View, node: str | None) -> str | None:
    return None if node is None else find_node(view, node).node_id


_REQUIREMENT = Argument("requirement", text(REQUIREMENT_BYTES, empty=True), default="")
_OPTIONS = Argument("options", checks.options, default=CallOptions())
_POLICY = Argument("policy", checks.policy, default=Policy.agent)
_REVIEW = Argument("review", flag, default=False)
_ONE_NODE = Argument("node", NODE, default=None)
_LIMIT = Argument("limit", checks.most_rows, default=DEFAULT_CAP)

CALLS: tuple[Call, ...] = (
    Query(
        name="find",
        answer=find,
        arguments=(
            _REQUIREMENT,
            Argument("selector", text(REQUIREMENT_BYTES, empty=True), default=""),
            Argument("limit", integer(1, _MANY), default=None),
            Argument("strict", flag, default=False),
            Argument("options", checks.find_options, default=NO_OPTIONS),
            _REVIEW,
            Argument("explain", flag, default=False),
            LABELS,
        ),
    ),
    Query(
        name="place",
        answer=place,
        arguments=(
            Argument("task", checks.task),
            _OPTIONS,
            _POLICY,
            Argument("explain", checks.why, default=NEVER),
            _REVIEW,
            _ONE_NODE,
            _LIMIT,
            attrs.evolve(LABELS, default=False),
        ),
    ),
    Query(
        name="explain",
        answer=explain,
        arguments=(Argument("task", checks.task, default=None), _REQUIREMENT, _OPTIONS, _POLICY, _ONE_NODE, _LIMIT),
    ),
)
