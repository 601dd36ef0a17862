"""`RequestingAgent`: what reservations need from the agent that they run in. `api.agent_handle` extends it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

from ...placement.index.view import View
from ...placement.nodes.node_record import NodeRecord
from ..cluster.subscriptions import Subscriptions
from ..node.history import Histories

if TYPE_CHECKING:
    from ..node.claims.claims import Claims
    from ..node.keys.keyring import KeyManager


class RequestingAgent(Protocol):
    """The requester's own agent. Use it only in trio's thread."""

    subscriptions: Subscriptions
    histories: Histories
    """The runs and failures that all nodes have recorded."""
    keys: KeyManager | None
    """The keys that encrypt gossip; None without encryption."""
    is_stopping: bool
    """True while the agent ends its running calls, because it stops."""

    @property
    def claims(self) -> Claims:
        """The claims on this node."""
        ...

    @property
    def node_id(self) -> str:
        """This node's id as 32 hex digits. It changes after an id conflict."""
        ...

    @property
    def view(self) -> View:
        """The current view, including dead and left nodes. It is replaced before subscribers hear of a change."""
        ...

    @property
    def membership(self) -> View:
        """The view without the work of decoding the latest vitals, claims and runtimes. Only those may be stale."""
        ...

    def record_of(self, node_id: str) -> NodeRecord | None:
        """Returns `view.get(node_id)`, at a cost that does not depend on how busy the other nodes are."""
        ...

    def clock(self) -> float:
        """Returns the clock that this node publishes in its vitals, in seconds.

        Other nodes timestamp their calls to this node with that clock, because wall clocks can differ.
        """
        ...

    def now(self) -> float:
        """Returns the time of the clock that `NodeRecord.vitals_at` uses, in seconds."""
        ...

    def unix(self) -> float:
        """Returns the time of the agent's `Clock` in seconds. It dates everything that outlives a restart."""
        ...

    @property
    def wall_step(self) -> float:
        """Offset in seconds to add to a `unix()` time to get the wall-clock time that is shown to people."""
        ...

    def status(self) -> Mapping[str, Any]:
        """Returns the state of this agent as plain values (see `calls.cluster.status`)."""
        ...
