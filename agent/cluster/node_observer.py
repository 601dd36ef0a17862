"""Routes the gossip core's notifications to the roster, the key manager, the state directory and the log.

`daemon/parts` gives a `NodeObserver` to the gossip I/O driver. The driver has this single observer, and no list of
listeners, because each listener would have to ignore most kinds of notification.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from ...gossip.engine.node import Node
from ...gossip.values.address import address_text
from ...gossip.values.effects import Changed, ChangeKind, Conflict, Reachability
from ...gossip.values.member import Address, Identity, Member, SectionKind
from ..errors import StateUnusable
from ..log import Log
from ..node.identity import save_identity
from ..node.state.directory import StateDirectory
from .roster import Roster

if TYPE_CHECKING:
    from ..node.keys.key_manager import KeyManager

log: Log = Log("shoal.agent")

# Maximum number of node id conflicts kept for `shoal doctor`, so that repeated conflicts do not fill the memory.
_MAX_CONFLICTS = 8


class NodeObserver:
    """Receives the gossip core's notifications, and passes each to the parts of the agent that need it.

    `identity` is this node's current identity, which changes after a node id conflict. `conflicts` holds descriptions
    of the latest id conflicts. This class implements `driver.GossipObserver`.
    """

    def __init__(
        self, roster: Roster, keys: KeyManager | None, state: StateDirectory | None, identity: Identity
    ) -> None:
        self.identity: Identity = identity
        self.conflicts: tuple[str, ...] = ()
        self.listeners: list[Callable[[Changed, Member | None], None]] = []
        """Callbacks to run when a cluster member changes. A member's periodic load reports do not trigger them."""
        self._roster = roster
        self._keys = keys
        self._state = state

    def on_member_change(self, change: Changed, member: Member | None) -> None:
        """Passes a member's change to the cluster view (`Roster`), the listeners and the manager of encryption keys.

        A member's periodic load reports go only to the cluster view.
        """
        self._roster.on_member_change(change, member)
        if change.what is ChangeKind.VITALS:
            return
        for listener in self.listeners:
            listener(change, member)
        if self._keys is None:
            return
        if change.what is not ChangeKind.SECTION:
            self._keys.schedule_key_report_refresh()
        elif change.section == SectionKind.KEYS and member is not None:
            self._keys.handle_key_report(member)

    def on_isolation_change(self, *, isolated: bool) -> None:
        log.warning("agent.isolated" if isolated else "agent.connected")
        self._roster.on_isolation_change(isolated=isolated)

    def on_reachability_change(self, reachability: Reachability, address: Address) -> None:
        """Logs that other nodes can no longer reach this node, or can reach it again.

        Logging is all that is needed, because the gossip protocol already tells the other nodes.
        """
        if not reachability.unreachable:
            log.info("agent.reachable", address=address_text(address))
            return
        observed_address = "" if reachability.seen is None else address_text(reachability.seen)
        hint = "set gossip.advertise to an address that other nodes can reach, or open its port, UDP and TCP"
        log.warning("agent.unreachable", address=address_text(address), seen_from=observed_address, hint=hint)

    def on_id_conflict(self, conflict: Conflict) -> None:
        old, new = conflict.old_node_id.hex(), (conflict.new_node_id or b"").hex()
        log.warning("node.id_conflict", old=old, new=new)
        outcome = f"this process took the new id {new}" if new else "the other process has to take a new id"
        description = f"two processes had the node id {old}: {outcome}"
        self.conflicts = (*self.conflicts, description)[-_MAX_CONFLICTS:]
        self._roster.publish_id_conflict()

    def on_new_identity(self, identity: Identity) -> None:
        try:
            save_identity(self._state, identity)
        except StateUnusable as error:
            # Keep running although the identity was not saved. The identity includes a number that must grow with each
            # restart. That number will still grow, because the next start derives it from the wall clock.
            log.warning("state.not_stored", error=error.message)
        self.identity = identity
        self._roster.on_new_identity(identity.node_id)


def explain_why_node_is_unreachable(node: Node) -> str:
    """Returns a message that explains why other nodes cannot reach this node, or "" if they can.

    The message appears in the agent's status, in `shoal doctor` and in the service manager.
    """
    if not node.unreachable:
        return ""
    problem = f"other nodes cannot reach {address_text(node.address)}"
    if node.seen_at is not None and node.seen_at != node.address:
        return f"{problem}; packets of this node arrive from {address_text(node.seen_at)}"
    return f"{problem}, although they receive this node's packets"
