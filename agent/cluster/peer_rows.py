"""The row that an agent keeps for each other machine, and how it changes while the machine is absent.

Time ends the waiting for a machine (warnings, key rotations), but never its row.
"""

import enum

import attrs

from ...gossip.values.member import State, Tombstone

# Seconds for which a machine is waited for, unless it has left. Gossip keeps a tombstone equally long.
ABSENCE_WAIT_SECONDS = 7 * 86400


class PeerState(enum.StrEnum):
    """The last thing that this agent has seen of a machine."""

    ALIVE = "alive"
    LEFT = "left"
    DEAD = "dead"
    LONG_DEAD = "long-dead"
    """Dead for over a day."""
    UNSEEN = "unseen"
    """Gone while this agent was stopped or asleep."""


@attrs.frozen(kw_only=True)
class PeerRow:
    """One machine. Gossip's tombstone has neither its name nor the ids of its keys, and is not stored."""

    name: str = ""
    address: str = ""
    keys: tuple[str, ...] = ()
    state: PeerState = PeerState.UNSEEN
    since: int = 0
    """Unix time at which the absence began."""
    wait_s: int = ABSENCE_WAIT_SECONDS
    """Seconds from `since` for which the machine is waited for; 0 once the waiting has ended."""
    is_member: bool = False
    """True while the view shows the machine, also as dead or left."""
    met_at: str = ""
    """The address that this agent had when they last met, and where that machine will look for it."""

    @property
    def is_missed(self) -> bool:
        """True if the machine has gone without leaving, and is still waited for."""
        return bool(self.address and self.wait_s) and self.state not in {PeerState.ALIVE, PeerState.LEFT}


def age_absent_row(row: PeerRow, tombstone: Tombstone | None, now: int, reap_after: float) -> PeerRow:
    """Returns the current row of a machine that is no member. `reap_after`: gossip's setting, a day by default."""
    if not row.wait_s:
        return row
    state, since, wait_s = row.state, row.since, row.wait_s
    if state is PeerState.ALIVE:
        state, since = PeerState.UNSEEN, now
    # 1. Gossip says that the machine ended over a day ago.
    if tombstone is not None and tombstone.is_reaped:
        if tombstone.state is State.LEFT:
            wait_s = 0
        elif state is not PeerState.LONG_DEAD:
            state, since, wait_s = PeerState.LONG_DEAD, now - int(tombstone.age), ABSENCE_WAIT_SECONDS
    # 2. After a long pause of this agent, gossip has dropped a living member. The others may have forgotten it.
    elif row.state is PeerState.ALIVE:
        wait_s = 0
    # 3. Gossip has dropped a dead member in the same way, so only the row knows its age.
    elif state is PeerState.DEAD and now - since >= reap_after:
        state = PeerState.LONG_DEAD
    if now - since >= wait_s:
        wait_s = 0
    return attrs.evolve(row, state=state, since=since, wait_s=wait_s, is_member=False)
