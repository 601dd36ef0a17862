"""`ClaimWatch`: records which node has been asked for a claim and has not answered yet.

`reserving/stalls` reads this record, and stops the wait for a node whose answer is overdue.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import attrs

if TYPE_CHECKING:  # a replica imports this module, and an asyncio program must not load trio
    import trio


@attrs.define(eq=False)
class ClaimWatch:
    """The unanswered claim of one search. The search runs in `scope`."""

    scope: trio.CancelScope
    node_id: str = ""
    """The node that was asked; empty between two claims."""
    polls: int = 0
    """The number of polls that have found this claim unanswered."""
    is_stalled: bool = False
    """True if the answer is overdue."""

    def reset(self, node_id: str = "") -> None:
        self.node_id = node_id
        self.polls = 0
        self.is_stalled = False

    @property
    def is_abandoned(self) -> bool:
        """True if the search has given up on a silent node. Waiting for the claim's withdrawal would be in vain."""
        return self.is_stalled and self.scope.cancel_called
