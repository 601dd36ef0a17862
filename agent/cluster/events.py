"""Routes the gossip core's notifications to the roster, the keys, the state directory and the log."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import structlog

from ...gossip.values.address import address_text
from ...gossip.values.effects import Change, Changed, Conflict, Reachability
from ...gossip.values.member import Identity, Member, SectionKind
from ..errors import StateUnusable
from ..node.identity import save_identity
from ..node.state.directory import StateDirectory
from .roster import Roster

if TYPE_CHECKING:
    from ..node.keys.keyring import KeyManager

log: structlog.typing.FilteringBoundLogger = structlog.get_logger("shoal.agent")

# Limit of kept id conflicts, for the doctor.
CONFLICTS_KEPT = 8


class NodeObserver:
    """The `driver.Observer` of an agent.

    `current`: our identity, which changes after an id conflict. `conflicts`: the latest conflicts, for people.
    """

    def __init__(
        self,
        roster: Roster,
        keys: KeyManager | None,
        state: StateDirectory | None,
        current: Identity,
        member: Callable[[bytes], Member | None],
    ) -> None:
        self.current: Identity = current
        self.conflicts: tuple[str, ...] = ()
        self._roster = roster
        self._keys = keys
        self._state = state
        self._member = member

    def changed(self, change: Changed) -> None:
        self._roster.changed(change)
        if self._keys is not None and change.what is not Change.VITALS:
            self._changed_keys(self._keys, change)

    def _changed_keys(self, keys: KeyManager, change: Changed) -> None:
        if change.what is not Change.SECTION:
            keys.wake()
        elif change.section == SectionKind.KEYS and (member := self._member(change.node_id)) is not None:
            keys.heard(member)

    def isolation(self, *, isolated: bool) -> None:
        log.warning("agent.isolated" if isolated else "agent.connected")
        self._roster.isolation(isolated=isolated)

    def reachability(self, found: Reachability) -> None:
        """Logs the change. The core publishes it in a section itself."""
        me = self._member(self.current.node_id)
        address = "" if me is None or me.address is None else address_text(me.address)
        if not found.unreachable:
            log.info("agent.reachable", address=address)
            return
        seen = "" if found.seen is None else address_text(found.seen)
        hint = "set gossip.advertise to an address that other nodes can reach, or open its port, UDP and TCP"
        log.warning("agent.unreachable", address=address, seen_from=seen, hint=hint)

    def conflict(self, conflict: Conflict) -> None:
        old, new = conflict.old_node_id.hex(), (conflict.new_node_id or b"").hex()
        log.warning("node.id_conflict", old=old, new=new)
        outcome = f"this one took {new}" if new else "the other process has to take a new id"
        told = f"two processes had the node id {old}: {outcome}"
        self.conflicts = (*self.conflicts, told)[-CONFLICTS_KEPT:]
        self._roster.conflict()

    def identity(self, identity: Identity) -> None:
        try:
            save_identity(self._state, identity)
        except StateUnusable as error:
            # Continues without storing it. The next start takes the greater of the stored generation and the clock.
            log.warning("state.not_saved", error=error.message)
        self.current = identity
        self._roster.identity(identity.node_id)
