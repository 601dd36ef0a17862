"""Defines `ClaimWatch`, which records the node that has been asked for a claim and has not responded yet.

The module `reserving.stalls` polls these objects, and cancels the wait for a node whose response is overdue.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import attrs

# Import trio only for type checking, because asyncio clients also import this module and must not load trio.
if TYPE_CHECKING:
    import trio


@attrs.define(eq=False)
class ClaimWatch:
    """Tracks the outstanding claim request while the agent searches for a node that will grant a claim.

    Cancelling `scope` aborts the search.
    """

    scope: trio.CancelScope
    node_id: str = ""
    """The id of the node whose response is awaited. Empty while no claim request is outstanding."""
    unanswered_checks: int = 0
    """The number of periodic checks that have found the current claim request still unanswered."""
    is_stalled: bool = False
    """True if the node's response to the claim request is overdue."""

    def reset(self, node_id: str = "") -> None:
        """Starts tracking a new claim request to `node_id`. An empty id means that no request is outstanding."""
        self.node_id = node_id
        self.unanswered_checks = 0
        self.is_stalled = False

    @property
    def is_abandoned(self) -> bool:
        """True if the search for a node was cancelled while a node's response to a claim request was overdue.

        Waiting for the unresponsive node to confirm that the request is withdrawn would then be pointless.
        """
        return self.is_stalled and self.scope.cancel_called
