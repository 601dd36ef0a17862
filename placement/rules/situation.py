"""The situation of one call: task, options, policy and time, with the matching parts of the cluster's state."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import attrs

from ..experience.cluster_state import NO_STATE, ClusterState
from ..experience.failures import DecidingFailures, FailureRecord
from ..experience.observations import Observation, observation_scope_for_requirements
from ..nodes.facts import NodeFacts
from ..nodes.naming import NodeNames
from ..nodes.node_record import NodeRecord
from ..request.folding import folded
from ..request.options import NO_OPTIONS, Options
from ..request.policy import Policy
from ..request.task import Task

if TYPE_CHECKING:
    from ...capabilities.record.record import NodeCapabilities
    from ...capabilities.requirement.requirement import PlacementRequirement

Value = tuple[type, object]
Matching = Callable[[str], Sequence[NodeRecord | NodeFacts]]
CapabilitiesOf = Callable[[str], "NodeCapabilities | None"]


class Situation:
    """The inputs of one placement or query: task, options, cluster state, policy and time.

    Values that all nodes are compared with are looked up once, here. `query`: only capabilities count, so a node
    without a record can satisfy an empty requirement. `capabilities_of` and `matching` are the methods of a `View`;
    they find the nodes that the options name.
    """

    __slots__ = (
        "_capabilities_of",
        "_matching",
        "apart_values",
        "avoided",
        "deciding",
        "labels_needed",
        "now",
        "observed",
        "options",
        "placed_values",
        "policy",
        "query",
        "state",
        "task",
    )

    def __init__(  # noqa: PLR0913 - this class bundles the inputs of a call
        self,
        task: Task,
        state: ClusterState = NO_STATE,
        policy: Policy = Policy.contract,
        *,
        now: float,
        options: Options = NO_OPTIONS,
        query: bool = False,
        capabilities_of: CapabilitiesOf | None = None,
        matching: Matching | None = None,
    ) -> None:
        self.task: Task = task
        self.state: ClusterState = state
        self.policy: Policy = policy
        self.now: float = now
        self.options: Options = options
        self.query: bool = query
        self.avoided: frozenset[str] = _ids(options.avoid, matching) if options.avoid and matching else frozenset()
        self._matching = matching
        self.labels_needed: tuple[str, ...] = options.labels_needed
        self.apart_values: frozenset[tuple[str, type, object]] = _apart_values(options, capabilities_of)
        self.placed_values: tuple[tuple[type, object], ...] = _placed_values(options, capabilities_of)
        self._capabilities_of = capabilities_of
        self.observed: Mapping[str, Observation] = {}
        self.deciding: DecidingFailures | None = None
        if query:
            return
        then = now + state.epoch
        if state.observations:
            shape = observation_scope_for_requirements("", task).shape
            self.observed = state.observations.fresh_by_node(shape, then)
        if state.failures:
            self.deciding = state.failures.deciding(task.workload_class, then) or None

    def instead(self, requirement: PlacementRequirement) -> Situation:
        """Returns a copy whose task has this requirement, for trying a fallback."""
        return self._with(attrs.evolve(self.task, requirement=requirement), self._capabilities_of, self._matching)

    def among(self, nodes: Sequence[NodeRecord | NodeFacts]) -> Situation:
        """Returns the situation with the node names in its options resolved against `nodes`, if not yet resolved."""
        if self._matching is not None or not self.options.nodes_named:
            return self
        matching = _matching_in(nodes)

        def capabilities_of(word: str) -> NodeCapabilities | None:
            matches = matching(word)
            return matches[0].capabilities if len(matches) == 1 else None

        return self._with(self.task, self._capabilities_of or capabilities_of, matching)

    def _with(self, task: Task, capabilities_of: CapabilitiesOf | None, matching: Matching | None) -> Situation:
        return Situation(
            task,
            self.state,
            self.policy,
            now=self.now,
            options=self.options,
            query=self.query,
            capabilities_of=capabilities_of,
            matching=matching,
        )

    def avoids(self, node: NodeRecord | NodeFacts) -> bool:
        """Returns True if `options.avoid` names the node. Unresolved names are matched against this node alone."""
        is_resolved = self._matching is not None or not self.options.avoid
        avoided = self.avoided if is_resolved else _ids(self.options.avoid, _matching_in((node,)))
        return (node.node_id or node.name) in avoided

    def observation(self, node: NodeFacts) -> Observation | None:
        """Returns the fresh observation of this task on the node."""
        return self.observed.get(folded(node.key)) if self.observed else None

    def failure(self, node: NodeFacts) -> FailureRecord | None:
        """Returns the active failure record that takes precedence for the task's class of work on the node."""
        return None if self.deciding is None else self.deciding.of(node.key)


def _matching_in(nodes: Sequence[NodeRecord | NodeFacts]) -> Matching:
    return NodeNames(lambda: nodes, {node.node_id: node for node in nodes}.get).matching


def _ids(words: Iterable[str], matching: Matching) -> frozenset[str]:
    """Resolves ids, names and id prefixes to the ids of all matching nodes. A node without an id gives its name."""
    return frozenset(node.node_id or node.name for word in words for node in matching(word))


def _apart_values(options: Options, capabilities_of: CapabilitiesOf | None) -> frozenset[tuple[str, type, object]]:
    """Returns (label, type, value) for each value of the anti-affinity label that an `apart_from` node has."""
    wanted = options.anti_affinity
    if wanted is None or capabilities_of is None:
        return frozenset()
    return frozenset((wanted.label, *value) for value in _values(wanted.apart_from, wanted.label, capabilities_of))


def _placed_values(options: Options, capabilities_of: CapabilitiesOf | None) -> tuple[Value, ...]:
    """Returns type and value of the spread label, for each node that already runs a part of the work."""
    wanted = options.spread
    if wanted is None or capabilities_of is None:
        return ()
    return tuple(_values(wanted.placed, wanted.label, capabilities_of))


def _values(nodes: Iterable[str], label: str, capabilities_of: CapabilitiesOf) -> Iterator[Value]:
    for node in nodes:
        record = capabilities_of(node)
        value = None if record is None else record.get(label)
        if value is not None:
            yield type(value), value
