"""Moves a member between alive, suspect, dead and left, reports the change, and drops the data of former members.

`member_updater` and `suspicion` decide the state from received statuses and timers. The state is never sent.
"""

from __future__ import annotations

from ..state.core import NodeCore
from ..state.member_entry import MemberEntry
from ..values.effects import ChangeKind
from ..values.member import NO_SECTIONS, State

_CHANGE_KIND_BY_STATE = {
    State.SUSPECT: ChangeKind.SUSPECTED,
    State.DEAD: ChangeKind.FAILED,
    State.LEFT: ChangeKind.LEFT,
}
# How far two nodes may disagree on the time since a member died or left, as a share of `reap_after` (86 s of a day).
_AGE_TOLERANCE = 0.001


def set_state(core: NodeCore, entry: MemberEntry, state: State, now: float) -> None:
    """Changes a member's state, and moves its id between the table's sets. Call `report_state_change` afterwards."""
    if state is entry.state:
        return
    table, node_id = core.table, entry.node_id
    entry.state = state
    entry.state_changed_at = now
    entry.has_timed_out = entry.is_forgotten = False
    if state is State.SUSPECT:
        table.suspects.add(node_id)
    else:
        table.suspects.discard(node_id)
    if entry.is_living:
        table.gone.discard(node_id)
        if node_id not in table.living:
            table.living.add(node_id)
            table.grown_at = now
        entry.is_reaped = False
    else:
        table.living.discard(node_id)
        table.gone.add(node_id)
        entry.ended_at = now


def report_state_change(core: NodeCore, entry: MemberEntry, previous: State, *, restarted: bool = False) -> None:
    """Emits the `Changed` events for a member's move from the state `previous` to its current state.

    Emits nothing for a hidden entry (tombstone) whose member is still dead or has left.
    """
    if entry.is_tombstone:
        if not entry.is_living:
            return
        entry.is_tombstone = False
        core.report_change(entry.node_id, ChangeKind.JOINED)
    elif entry.state is State.ALIVE and previous is not State.ALIVE and not restarted:
        core.report_change(entry.node_id, ChangeKind.REFUTED)
    if entry.state is not previous and entry.state in _CHANGE_KIND_BY_STATE:
        core.report_change(entry.node_id, _CHANGE_KIND_BY_STATE[entry.state])


def merge_time_since_gone(core: NodeCore, entry: MemberEntry, now: float, age: int | None) -> None:
    """Adopts a peer's report that a member died or left `age` seconds ago, if that is earlier than the stored time.

    The earliest time must win. Otherwise nodes would keep resetting each other's times, and the entry would never
    expire. The member's data is dropped once the age reaches `reap_after`.
    """
    if age is None or entry.is_living:
        return
    reap_after = core.settings.reap_after
    tolerance = _AGE_TOLERANCE * reap_after
    stored_age = now - entry.ended_at
    # Detect that an operator ran the `forget` command on another node. That command backdates the leave by exactly
    # `reap_after` seconds, so that all nodes drop the data. The reported age then jumps from a smaller value to that
    # one.
    has_jumped = stored_age + tolerance < reap_after <= age <= reap_after + tolerance
    if has_jumped and entry.state is State.LEFT and not entry.is_unconfirmed:
        entry.is_forgotten = True
    entry.ended_at = min(entry.ended_at, now - age)
    if age >= reap_after and not entry.is_reaped:
        drop_gone_member_data(core, entry, now)


def drop_gone_member_data(core: NodeCore, entry: MemberEntry, now: float) -> None:
    """Drops a dead or left member's published data and load figures. Only a hidden entry (tombstone) remains."""
    entry.is_reaped = True
    entry.sections = NO_SECTIONS
    entry.vitals = None
    entry.began_at = None
    if not entry.is_tombstone:
        entry.is_tombstone = True
        core.report_change(entry.node_id, ChangeKind.FORGOTTEN)
    core.table.mark_changed(entry, now)
