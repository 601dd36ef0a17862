"""The reasons why a whole view may mislead, and what an answer says about them. Agents and replicas share this."""

import enum
from collections.abc import Sized

from ..errors import DeadlinePassed, ShoalError, UnknownNode

# Seconds after its start in which an agent may not know all nodes yet.
STARTING_SECONDS = 15.0
# Seconds without a message after which a replica's copy is outdated. A restart of the agent takes far less.
OUTDATED_SECONDS = 30.0

UNKNOWN_RESOURCE = "no node has the resource"
NOT_JOINED = "this agent has not joined its cluster"
NOT_JOINED_WARNING = f"{NOT_JOINED}, so other nodes may be missing; check its seeds and cluster name with shoal doctor"
OUTDATED_WARNING = f"this replica has not heard from its agent for over {OUTDATED_SECONDS:g} s, so any node may be down"


class ViewUncertainty(enum.Enum):
    """A reason to distrust a view."""

    JOINING = enum.auto()
    """The agent has just started, and no seed or remembered peer has answered yet. No query is called infeasible."""
    UNJOINED = enum.auto()
    """Still no seed has answered. A first node may stay alone for good, so the impossible is infeasible again."""
    OUTDATED = enum.auto()
    """The view is the copy of a replica that has lost its agent."""


def uncertainty_before_join(seconds_without_join: float | None) -> ViewUncertainty | None:
    """Returns the doubt about the view of an agent with this `AgentHandle.seconds_without_join`."""
    if seconds_without_join is None:
        return None
    if seconds_without_join < STARTING_SECONDS:
        return ViewUncertainty.JOINING
    return ViewUncertainty.UNJOINED


def empty_listing_warnings(seconds_without_join: float | None, rows: Sized) -> list[str]:
    """Returns a warning for a listing that may be empty only because the agent has not joined."""
    if seconds_without_join is None or len(rows):
        return []
    return [NOT_JOINED_WARNING]


def add_not_joined_hint(error: ShoalError, uncertainty: ViewUncertainty | None, call: str = "") -> None:
    """Says in the error's hint that the agent has not joined, if missing nodes can have caused the error."""
    if uncertainty not in (ViewUncertainty.JOINING, ViewUncertainty.UNJOINED):
        return
    is_wait_in_vain = call == "wait" and isinstance(error, DeadlinePassed)
    if not (is_wait_in_vain or isinstance(error, UnknownNode) or UNKNOWN_RESOURCE in error.message):
        return
    if not error.hint:
        error.hint = NOT_JOINED_WARNING
    elif NOT_JOINED not in error.hint:
        error.hint += f" ({NOT_JOINED})"
