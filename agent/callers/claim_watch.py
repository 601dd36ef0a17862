"""Records which node has been asked for a claim and has not responded yet.

The module `reserving.stalls` polls these objects, and cancels the wait for a node whose response is overdue.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import attrs

# Import trio only for type checking, because asyncio clients also import this module and must not load trio.
if TYPE_CHECKING:
    import trio


@attrs.define(eq=False)
class PendingClaimRequestTracker:
    """Records which node the agent is waiting for, while the agent asks one node after another for a claim.

    If that node is too slow, a watchdog cancels `scope` to abort the search.
    """

    scope: trio.CancelScope
    node_id: str = ""
    """The id of the node whose response is awaited. Empty while no claim request is outstanding."""
    unanswered_checks: int = 0
    """How many times the watchdog has polled since the claim request was sent, without finding a response."""
    is_stalled: bool = False
    """True if the node's response to the claim request is overdue."""

    def reset(self, node_id: str = "") -> None:
        """Starts tracking a new claim request to `node_id`. An empty id means that no request is outstanding."""
        self.node_id = node_id
        self.unanswered_checks = 0
        self.is_stalled = False

    @property
    def is_abandoned(self) -> bool:
        """True if the agent has given up on a node because its response to a claim request was overdue.

        The agent must still withdraw the request, but should not wait for the unresponsive node to confirm that.
        """
        return self.is_stalled and self.scope.cancel_called
