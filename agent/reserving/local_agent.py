"""`RequestingAgent`: the interface that this package needs from its agent. `api.agent_handle` extends it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

from ...placement.index.view import View
from ...placement.nodes.node_record import NodeRecord
from ..cluster.subscriptions import Subscriptions
from ..node.history import Histories

if TYPE_CHECKING:
    from ..node.claims.claim_manager import ClaimManager
    from ..node.keys.key_manager import KeyManager


class RequestingAgent(Protocol):
    """The local agent, which requests resources for its callers. Use it only from the thread that runs trio."""

    subscriptions: Subscriptions
    histories: Histories
    """The history of past task runs and failures, as recorded by every node in the cluster."""
    keys: KeyManager | None
    """The keys that encrypt gossip; None without encryption."""
    is_stopping: bool
    """True while the agent is shutting down and is ending the API calls that are still running."""

    @property
    def claims(self) -> ClaimManager:
        """The claims on this node."""
        ...

    @property
    def node_id(self) -> str:
        """This node's id as 32 hex digits. The id can change if another node turns out to have the same id."""
        ...

    @property
    def view(self) -> View:
        """The current snapshot of all known nodes, including those that have died or left the cluster.

        When the cluster changes, the snapshot is replaced before subscribers are notified.
        """
        ...

    @property
    def membership_view(self) -> View:
        """A cheaper version of `view`, for callers that only need to know which nodes are in the cluster.

        It does not decode the nodes' latest gossip about their load, claims and runtimes, so those fields may be stale.
        """
        ...

    def record_of(self, node_id: str) -> NodeRecord | None:
        """Returns the same record as `view.get(node_id)`, but without decoding the updates of all other nodes."""
        ...

    def vitals_time(self) -> float:
        """Returns the current time in seconds on a clock that this node publishes through gossip.

        The wall clocks of two nodes can differ. So other nodes use this clock for the timestamps in their calls to this
        node.
        """
        ...

    def now(self) -> float:
        """Returns the current time in seconds, on the same clock as the timestamps in `NodeRecord.vitals_at`."""
        ...

    def unix_time(self) -> float:
        """Returns the Unix time in seconds from the agent's `Clock`, which never jumps while the agent runs.

        Use this time for every timestamp that must remain valid after the agent restarts.
        """
        ...

    @property
    def wall_clock_offset(self) -> float:
        """Offset in seconds to add to a `unix_time()` time to get the wall-clock time that is shown to people."""
        ...

    def status(self) -> Mapping[str, Any]:
        """Returns the state of this agent as plain values (see `calls.cluster.status`)."""
        ...
