"""The query `find`: the nodes that satisfy a requirement, best first."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import attrs

from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.values.checks import flag, integer
from ...capabilities.values.errors import UnclearRequirement
from ...placement.explain.warnings import likely_mistake_warnings
from ...placement.find import Found, find_suitable_nodes
from ...placement.index.unclear import refuse_wrong_types
from ...placement.request.options import Options, Pick
from ...placement.resources.demand import Demand
from ..protocol.frames import Answer
from .arguments import Argument, bad_requirement_error
from .demand_arguments import DEMAND, parse_resource_demand
from .node_maps import LABELS, MAX_NODES, resolve_node_names_in_options
from .snapshot import MAX_RECORDS_TO_REVIEW, Snapshot
from .task_arguments import FIND_OPTIONS, REQUIREMENT, depends_on_time, parse_requirement_and_selector
from .unclear_requests import SKIP_UNCLEAR

FIND_ARGUMENTS = (
    REQUIREMENT,
    Argument("selector", REQUIREMENT.check, default=""),
    Argument("limit", integer(1, MAX_NODES), default=None),
    Argument("strict", flag, default=False),
    FIND_OPTIONS,
    SKIP_UNCLEAR,
    Argument("review", flag, default=False),
    Argument("explain", flag, default=False),
    LABELS,
    *DEMAND,
)


class FindAnswer(NamedTuple):
    """The nodes that `find` has found, with the final warnings. `explanation` says why there are none."""

    snapshot: Snapshot
    found: Found
    warnings: tuple[str, ...]
    explanation: Answer | None

    def to_map(self) -> Answer:
        """Returns the response without its nodes, which are sent in pages."""
        view = self.snapshot.view
        return {
            "total": self.found.matching,
            "known": len(view),
            "isolated": view.isolated,
            "fallback": self.found.fallback,
            "view": self.snapshot.to_map(),
            "warnings": list(self.warnings),
            "explanation": self.explanation,
        }


class FindQuery(NamedTuple):
    """One `find` on one snapshot. Its two steps, `search` and `answer`, may each run in any thread."""

    snapshot: Snapshot
    requirement: PlacementRequirement
    options: Options
    demand: Demand | None
    arguments: Mapping[str, Any]

    @classmethod
    def parse(cls, arguments: Mapping[str, Any], snapshot: Snapshot) -> FindQuery:
        """Builds the query from the checked values of `FIND_ARGUMENTS`."""
        requirement = parse_requirement_and_selector(arguments["requirement"], arguments["selector"])
        call_options = arguments["options"]
        # Only a random order needs a seed. A seed would keep the result of any other query from being cached.
        if call_options.options.pick is Pick.SPREAD:
            options = snapshot.options_with_seed(call_options)
        else:
            options = resolve_node_names_in_options(snapshot.view, call_options.options)
        if arguments["strict"]:
            options = attrs.evolve(options, strict=True)
        return cls(snapshot, requirement, options, parse_resource_demand(arguments, snapshot.view), arguments)

    @property
    def is_repeatable(self) -> bool:
        """False if chance or the passing of time decides which nodes are found, or in which order."""
        options = self.options
        requirements = (self.requirement, *options.fallbacks, *(each.requirement for each in options.prefer))
        return options.pick is not Pick.SPREAD and not any(map(depends_on_time, requirements))

    def search(self) -> Found:
        snapshot, requirement, options, demand, arguments = self
        view, limit, skips = snapshot.cluster_view_for_options(options), arguments["limit"], arguments["skip_unclear"]
        try:
            if not skips:
                refuse_wrong_types(view, requirement, options)
            return find_suitable_nodes(
                view, requirement, limit, now=snapshot.now, options=options, demand=demand, skips_unclear=skips
            )
        except UnclearRequirement as error:
            if arguments["selector"] and "requirement" not in error.hint:
                error.hint += " (in a requirement, not in a selector)"
            raise bad_requirement_error(error, "requirement") from error

    def answer(self, found: Found) -> FindAnswer:
        """Adds the warnings and any explanation to the result of `search`."""
        snapshot, requirement, options, demand, arguments = self
        warnings = snapshot.stale_view_warnings(has_nodes=bool(found.nodes))
        if arguments["review"] or not found.nodes:
            hints = likely_mistake_warnings(snapshot.view, requirement, options, max_records=MAX_RECORDS_TO_REVIEW)
            warnings = (*hints, *warnings)
        explanation = None
        if arguments["explain"] and not found.nodes:
            explanation = snapshot.explain_find(requirement, options, demand=demand)
        return FindAnswer(snapshot, found, warnings, explanation)
