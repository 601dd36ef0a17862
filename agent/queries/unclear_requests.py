"""Refuses an API call whose requirement is unclear for the known nodes (see `placement.index.unclear`)."""

from __future__ import annotations

from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.values.checks import flag
from ...capabilities.values.errors import UnclearRequirement
from ...placement.index import unclear
from ...placement.index.view import View
from ...placement.nodes.node_record import NodeRecord
from ...placement.request.options import NO_OPTIONS, Options
from .arguments import Argument, bad_requirement_error

SKIP_UNCLEAR = Argument(
    "skip_unclear",
    flag.with_description("skip the nodes for which the requirement is unclear, instead of refusing the call"),
    default=False,
)


def check_listing(view: View, requirement: PlacementRequirement, now: float, among: int = -1) -> None:
    """Raises BadRequirement if the requirement is unclear for a node of the bitset `among`."""
    try:
        unclear.refuse_wrong_types(view, requirement)
        unclear.refuse_unclear_listing(view, requirement, now, among)
    except UnclearRequirement as error:
        raise bad_requirement_error(error, "requirement") from error


def check_pick(
    view: View,
    requirement: PlacementRequirement | None,
    now: float,
    options: Options = NO_OPTIONS,
    node: NodeRecord | None = None,
) -> None:
    """Raises BadRequirement if the requirement is unclear for some node, and clearly holds for none."""
    try:
        unclear.refuse_wrong_types(view, requirement, options)
        unclear.refuse_unclear_pick(view, requirement, now, options, node)
    except UnclearRequirement as error:
        raise bad_requirement_error(error, "requirement") from error


def check_terms(view: View, requirement: PlacementRequirement | None, options: Options = NO_OPTIONS) -> None:
    """Raises BadRequirement for a term that cannot be meant. For calls whose answer shows the undecided nodes."""
    if requirement is not None:
        check_listing(view, requirement, 0.0, among=0)
    try:
        unclear.refuse_wrong_types(view, None, options)
        unclear.refuse_bare_preferences(view, options)
    except UnclearRequirement as error:
        raise bad_requirement_error(error, "options.prefer") from error
