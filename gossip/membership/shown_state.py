"""The state in which a member is shown: changes it, reports it to the agent, and removes old dead nodes.

`liveness` and `suspicion` decide the state from claims and time. The shown state is never sent.
"""

from __future__ import annotations

from ..dissemination.broadcast import Broadcast
from ..state.core import Core
from ..state.entry import Entry
from ..values.effects import Change
from ..values.member import NO_SECTIONS, Rank, State

_EVENT = {State.SUSPECT: Change.SUSPECTED, State.DEAD: Change.FAILED, State.LEFT: Change.LEFT}


class ShownState:
    """Changes the shown state of members, and reports each change."""

    def __init__(self, core: Core, broadcast: Broadcast) -> None:
        self._core = core
        self._broadcast = broadcast

    def show(self, entry: Entry, state: State, now: float) -> None:
        if state is entry.shown:
            return
        table, node_id = self._core.table, entry.node_id
        entry.shown = state
        entry.shown_at = now
        (table.suspects.add if state is State.SUSPECT else table.suspects.discard)(node_id)
        if entry.live:
            table.gone.discard(node_id)
            if node_id not in table.live:
                table.live.add(node_id)
                table.grown_at = now
            entry.reaped = False
        else:
            table.live.discard(node_id)
            table.gone.add(node_id)
            entry.ended_at = now

    def report(self, entry: Entry, was: State, *, renewed: bool = False) -> None:
        """Emits `Changed` for the step from `was` to the entry's current state; nothing if it stays a tombstone."""
        if entry.is_tombstone:
            if not entry.live:
                return
            entry.is_tombstone = False
            self._core.changed(entry.node_id, Change.JOINED)
        elif entry.shown is State.ALIVE and was is not State.ALIVE and not renewed:
            self._core.changed(entry.node_id, Change.REFUTED)
        if entry.shown is not was and entry.shown in _EVENT:
            self._core.changed(entry.node_id, _EVENT[entry.shown])

    def keep_age(self, entry: Entry, now: float, age: int | None) -> None:
        """Keeps the greatest age that any node reports for a dead node.

        Otherwise nodes would keep resetting each other's ages, and the tombstone would never expire.
        """
        if age is not None and not entry.live:
            entry.ended_at = min(entry.ended_at, now - age)
            if age >= self._core.settings.reap_after and not entry.reaped:
                self._reap(entry, entry.ended_at, now)

    def forget(self, entry: Entry, now: float) -> None:
        """Turns a member into a tombstone on an operator's command. A node that still runs refutes it."""
        core = self._core
        entry = core.table.edit(entry.node_id)
        was = entry.shown
        entry.row = entry.row._replace(claim=entry.row.claim._replace(rank=Rank.LEFT, accusers=(), refused=()))
        self.show(entry, State.LEFT, now)
        if was is not State.LEFT:
            self.report(entry, was)
        self._reap(entry, now - core.settings.reap_after, now)
        self._broadcast.row(entry.node_id, now, first=True)

    def reap(self, now: float) -> None:
        """Removes dead nodes: first their sections (`reap_after`), later their tombstones (`forget_after`)."""
        settings = self._core.settings
        for node_id in list(self._core.table.gone):
            entry = self._core.table.edit(node_id)
            age = now - entry.ended_at
            if age >= settings.reap_after and not entry.reaped:
                self._reap(entry, entry.ended_at, now)
            if age >= settings.forget_after:
                self._core.table.remove(node_id, now)
                self._broadcast.rows.discard(node_id)

    def _reap(self, entry: Entry, ended_at: float, now: float) -> None:
        entry.ended_at = min(entry.ended_at, ended_at)
        entry.reaped = True
        entry.sections = NO_SECTIONS
        entry.vitals = None
        entry.began_at = None
        if not entry.is_tombstone:
            entry.is_tombstone = True
            self._core.changed(entry.node_id, Change.FORGOTTEN)
        self._core.table.touch(entry, now)
