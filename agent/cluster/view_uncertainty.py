"""The reasons why an agent's whole view of the cluster may be incomplete or stale, and the warnings about them.

Both agents and replicas use this module. A replica is a copy of an agent's view in a client's memory.
"""

import enum
from collections.abc import Sized

from ..errors import DeadlinePassed, ShoalError, UnknownNode

# For this many seconds after its start, an agent may not know all nodes yet.
STARTING_SECONDS = 15.0
# A client's copy of the cluster view counts as outdated after this many seconds without a message from the agent. A
# restart of the agent takes far less time.
OUTDATED_SECONDS = 30.0

UNKNOWN_RESOURCE = "no node has the resource"
NOT_JOINED = "this agent has not joined its cluster"
NOT_JOINED_WARNING = f"{NOT_JOINED}, so other nodes may be missing; check its seeds and cluster name with shoal doctor"
OUTDATED_WARNING = f"this replica has not heard from its agent for over {OUTDATED_SECONDS:g} s, so any node may be down"


class ViewUncertainty(enum.Enum):
    """A reason why an agent's or a client's view of the cluster may be incomplete or stale."""

    JOINING = enum.auto()
    """The agent has just started, and no seed or known peer has answered yet.

    Suitable nodes may still appear, so the agent never answers that no node could run a piece of work ("infeasible").
    """
    UNJOINED = enum.auto()
    """The agent's startup period is over, and still no seed has answered.

    The agent may be the cluster's only node for good. So it may now answer that no node could run a piece of work
    ("infeasible").
    """
    OUTDATED = enum.auto()
    """The view is a client's in-memory copy, and the client has lost contact with its agent."""


def uncertainty_before_join(seconds_without_join: float | None) -> ViewUncertainty | None:
    """Returns why the cluster view may be incomplete, given how long the agent has run without joining a cluster.

    Returns None if `seconds_without_join` is None, which means that the agent is not waiting to join.
    """
    if seconds_without_join is None:
        return None
    if seconds_without_join < STARTING_SECONDS:
        return ViewUncertainty.JOINING
    return ViewUncertainty.UNJOINED


def warn_if_result_empty_and_not_joined(seconds_without_join: float | None, rows: Sized) -> list[str]:
    """Returns a warning that an empty query result (`rows`) may be due to the agent not having joined its cluster.

    Returns [] if the result is not empty, or if the agent is not waiting to join (`seconds_without_join` is None).
    """
    if seconds_without_join is None or len(rows):
        return []
    return [NOT_JOINED_WARNING]


def add_not_joined_hint(error: ShoalError, uncertainty: ViewUncertainty | None, call: str = "") -> None:
    """Adds the hint "this agent has not joined its cluster" to an error, if that may be the error's cause.

    For example, a node name may be unknown only because the agent has not met the other nodes yet.
    """
    if uncertainty not in (ViewUncertainty.JOINING, ViewUncertainty.UNJOINED):
        return
    has_wait_timed_out = call == "wait" and isinstance(error, DeadlinePassed)
    if not (has_wait_timed_out or isinstance(error, UnknownNode) or UNKNOWN_RESOURCE in error.message):
        return
    if not error.hint:
        error.hint = NOT_JOINED_WARNING
    elif NOT_JOINED not in error.hint:
        error.hint += f" ({NOT_JOINED})"
