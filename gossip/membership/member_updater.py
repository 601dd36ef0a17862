"""Merges the statuses of other nodes into the table, and derives each member's state from its status.

A *status* is what nodes send each other. The *state* is what this node concludes from the status and its own timers.

    status    state
    alive     alive at once
    suspect   suspect until `suspected_at + suspicion_timeout(confirmations)`, then dead; earlier when the machine
              answered two accusers that no agent listens (see `suspicion`)
    dead      if received about an alive or suspect member: suspect until `suspected_at + min_suspicion_timeout` at
              the latest, so that the member can refute
    left      left at once

`suspected_at` is the time when this node stopped regarding the member's current incarnation as alive. Hearing the
suspicion again does not change it. `suspicion` computes the deadlines; `state_changes` changes the state and reports
it.

A status comes with the version numbers of the member's published data. After a restart, data that this list omits may
be gone, or only unheard of: a node may have learned of just one version, from a ping or a single payload, and pass on
that partial list. So the list counts as complete only if it comes from the member itself, or once it has had time to
spread.

`message_merger` passes in received statuses, and `detection/prober` this node's own suspicions.
"""

from __future__ import annotations

import enum

from ..dissemination.broadcast import Broadcaster
from ..dissemination.sections import PublishedDataExchange
from ..state.core import NodeCore
from ..state.member_entry import NEVER, MemberEntry
from ..state.rate_limits import TABLE_FULL, RateLimit
from ..values.effects import ChangeKind
from ..values.member import ACCUSER_BYTES, MemberStatus, Rank, State
from ..values.precedence import cap_accusers, is_outdated, is_same_incarnation, merge_statuses
from ..values.timing import max_unconfirmed_suspicions
from ..wire import codec as wire
from ..wire.items import pack_row
from ..wire.messages import MemberRow, SectionVersion, merge_section_versions
from . import state_changes
from .suspicion import SuspicionTimers
from .unknown_senders import UnknownSenderVerifier

# Rate limit for telling nodes that they are suspected or declared dead. Without it, forged suspicions would make this
# node flood a victim (amplification).
_SUSPECT_NOTICES_PER_SECOND = 50
# Rate limit for pinging new nodes that were not admitted because the member table is nearly full. Without it, forged
# member statuses could make this node flood a victim.
_ADMISSION_PINGS_PER_SECOND = 10
# Seconds that a restarted member gets to announce its published data again. After that, any data from before the
# restart that it has not announced counts as withdrawn.
_COMPLETE_ROW_SECONDS = 30.0
_GONE_STATE_BY_RANK = {Rank.DEAD: State.DEAD, Rank.LEFT: State.LEFT}


class RowOutcome(enum.Enum):
    """How a received member status compared with the stored one, or that it was ignored."""

    NEWER = "brought news"
    KNOWN = "known"
    OUTDATED = "about an older version than the one held"
    IGNORED = "not believed from this sender"


class MemberUpdater:
    """Applies received member statuses to the member table, moving members between alive, suspect, dead and left."""

    def __init__(
        self,
        core: NodeCore,
        broadcaster: Broadcaster,
        sections: PublishedDataExchange,
        suspicions: SuspicionTimers,
        unknown_senders: UnknownSenderVerifier,
    ) -> None:
        self._core = core
        self._broadcaster = broadcaster
        self._sections = sections
        self._suspicions = suspicions
        self._unknown_senders = unknown_senders
        self._admission_ping_limit = RateLimit(_ADMISSION_PINGS_PER_SECOND)
        self._suspect_notice_limit = RateLimit(_SUSPECT_NOTICES_PER_SECOND)
        self._suspects_notified_at = NEVER
        self._restarted_at: dict[bytes, float] = {}
        """When each member restarted, by node id. Kept only until this node knows what data the new process publishes.
        """

    def merge_row(self, row: MemberRow, sender_id: bytes, now: float, age: int | None = None) -> RowOutcome:
        """Applies a received report (`row`) of another node's status and data versions to the member table.

        `sender_id` is the node that sent the report. For a dead or left member, `age` is the seconds since it died or
        left.
        """
        status = row.status
        entry = self._core.table.get(status.node_id)
        if entry is None:
            return self._add_new_member(row, sender_id, now, age or 0)
        is_unchanged = status == entry.row.status and (
            not row.section_versions or row.section_versions == entry.row.section_versions
        )
        if is_unchanged:
            state_changes.merge_time_since_gone(self._core, entry, now, age)
            outcome = RowOutcome.KNOWN
        else:
            outcome = self._update_known_member(entry, row, sender_id, now, age)
        if entry.is_unconfirmed:
            self._core.table.get_for_update(status.node_id).is_unconfirmed = False
        return outcome

    def mark_all_section_versions_known(self, node_id: bytes) -> None:
        """Records that this node now knows all the kinds of data that a restarted member publishes.

        Data from before the restart that the member has not announced again is thus withdrawn. A change event is
        emitted for each such kind.
        """
        if self._restarted_at.pop(node_id, None) is None or self._core.table.get(node_id) is None:
            return
        entry = self._core.table.get_for_update(node_id)
        awaited = entry.awaited_section_kinds()
        entry.may_lack_versions = False
        for kind in awaited:
            if entry.section_version(kind) is None and not entry.is_tombstone:
                self._core.report_change(node_id, ChangeKind.SECTION, kind, again=True)

    def stop_awaiting_restarted_members(self, now: float) -> None:
        """Stops waiting for restarted members to announce their data again, once their time for that has run out."""
        for node_id in [member_id for member_id, at in self._restarted_at.items() if now >= at + _COMPLETE_ROW_SECONDS]:
            self.mark_all_section_versions_known(node_id)

    def _refuse_if_over_limit(self, status: MemberStatus, sender_id: bytes, now: float) -> bool:
        """Returns True if a new node must be kept out of the member table, because of a size or rate limit.

        The last free entries of the table are reserved for nodes that have acked a ping. If only those are free, an
        alive node is kept out for now but pinged, so that its ack can admit it.
        """
        core, table_size = self._core, len(self._core.table)
        refusal = core.member_limits.reason_to_refuse_id(
            table_size, sender_id, now, answered=sender_id == status.node_id
        )
        if refusal is None:
            return False
        core.count_refusal("new ids", refusal, now, sender=sender_id)
        has_reserve = refusal == TABLE_FULL and not core.member_limits.is_table_full(table_size, answered=True)
        if (
            has_reserve
            and status.rank is Rank.ALIVE
            and status.address is not None
            and self._admission_ping_limit.try_acquire(now)
        ):
            self._unknown_senders.ping_address(status.address, now)
        return True

    def _add_new_member(self, row: MemberRow, sender_id: bytes, now: float, age: int) -> RowOutcome:
        """Adds an unknown node to the member table, and gossips its status.

        A node that died or left `age` seconds ago gets a hidden entry (tombstone). Returns IGNORED if that was too long
        ago, or if a limit on the table keeps the node out.
        """
        core = self._core
        status = cap_accusers(row.status, core.settings.max_accusers)
        is_gone = status.rank in _GONE_STATE_BY_RANK
        entry = MemberEntry(
            MemberRow(status, row.section_versions), _GONE_STATE_BY_RANK.get(status.rank, State.ALIVE), now
        )
        entry.is_tombstone = is_gone
        entry.ended_at = now - age
        entry.is_reaped = is_gone and age >= core.settings.reap_after
        # Do not add a node that has been gone so long that its entry would be removed. Otherwise nodes would keep
        # re-adding the entries that their peers remove. For a transient node (whose id lasts for one run), the limit is
        # `reap_after`.
        is_expired = age > core.settings.forget_after or (entry.is_reaped and entry.is_transient)
        if is_expired or self._refuse_if_over_limit(row.status, sender_id, now):
            return RowOutcome.IGNORED
        # Add the entry, and report the node as joined unless it is already gone.
        core.table.add(entry, now)
        if is_gone:
            core.table.gone.add(status.node_id)
        else:
            core.table.living.add(status.node_id)
            core.table.grown_at = now
            core.report_change(status.node_id, ChangeKind.JOINED)
            if status.rank is Rank.SUSPECT:
                self._suspicions.start_or_shorten_suspicion(entry, now)
                state_changes.report_state_change(self._core, entry, State.ALIVE)
            self._sections.request_newer_sections(entry, sender_id, now)
        self._broadcaster.queue_row(status.node_id, now)
        return RowOutcome.NEWER

    def _update_known_member(
        self, entry: MemberEntry, row: MemberRow, sender_id: bytes, now: float, age: int | None
    ) -> RowOutcome:
        """Updates a known member from a received status, and gossips any change.

        A death that the member can still refute is not gossiped. It is sent only to that member.
        """
        core = self._core
        stored = entry.row
        status = merge_statuses(stored.status, row.status, core.settings.max_accusers)
        section_versions = _newest_section_versions(stored, row, status.generation)
        if status is stored.status and section_versions == stored.section_versions:
            state_changes.merge_time_since_gone(self._core, entry, now, age)
            return RowOutcome.OUTDATED if is_outdated(row.status, stored.status) else RowOutcome.KNOWN
        entry = core.table.get_for_update(entry.node_id)
        was_reaped = entry.is_reaped
        entry.row = MemberRow(status, section_versions)
        if status is not stored.status:
            self._apply_status_change(entry, stored.status, now, age)
        core.table.mark_changed(entry, now)
        # Download the member's published data if it may have changed.
        has_new_versions = (
            section_versions != stored.section_versions
            or status.generation != stored.status.generation
            or (was_reaped and not entry.is_reaped)
        )
        if has_new_versions:
            self._sections.request_newer_sections(entry, sender_id, now)
        if entry.is_death_pending:
            self._notify_suspect(entry, now)
        else:
            # Send a refutation before other updates, because any delay can get the member declared dead.
            self._broadcaster.queue_row(
                entry.node_id, now, first=status.rank is Rank.ALIVE, status_only=not has_new_versions
            )
        return RowOutcome.NEWER

    def _apply_status_change(self, entry: MemberEntry, before: MemberStatus, now: float, age: int | None) -> None:
        """Brings a member's entry in line with its new status, and reports the changes. `before` is the old status."""
        status = entry.row.status
        # Discard what this node measured about the member's previous process or previous address.
        restarted = status.generation > before.generation
        if restarted:
            self._core.restart_seen_at = self._restarted_at[entry.node_id] = now
            entry.may_lack_versions = True
            entry.udp_broken = False
            entry.vitals = None  # the load of the previous run is no longer valid
            entry.began_at = None
            if not entry.is_tombstone:
                self._core.report_change(entry.node_id, ChangeKind.REPLACED)
        if status.address != before.address:
            entry.validated_address = None
            entry.rtt = None
            if not entry.is_tombstone:
                self._core.report_change(entry.node_id, ChangeKind.ADDRESS)
        if entry.state is State.SUSPECT and not restarted and status.incarnation > before.incarnation:
            self._postpone_deaths_if_healing(entry, before, now)
        if entry.state is State.ALIVE or not is_same_incarnation(status, before):
            entry.reset_suspicion(now)
        # Set the local state from the new status. If a peer declares an alive or suspect member dead, treat the member
        # as suspect first, so that it has time to refute.
        previous_state = entry.state
        if status.rank is Rank.ALIVE:
            state_changes.set_state(self._core, entry, State.ALIVE, now)
        elif status.rank is Rank.LEFT:
            state_changes.set_state(self._core, entry, State.LEFT, now)
        elif status.rank is Rank.SUSPECT or (entry.is_living and not entry.is_unconfirmed):
            self._suspicions.start_or_shorten_suspicion(entry, now)
        else:
            # A peer reports the member dead. Accept that at once, without the usual wait for a refutation, in two
            # cases: the member is already listed as dead or left, or no peer has confirmed its entry since this node
            # was paused or cut off for long. In the second case the death may be long past, and other nodes may have
            # dropped the member already.
            state_changes.set_state(self._core, entry, State.DEAD, now)
        state_changes.report_state_change(self._core, entry, previous_state, restarted=restarted)
        state_changes.merge_time_since_gone(self._core, entry, now, age)

    def _postpone_deaths_if_healing(self, refuter: MemberEntry, status: MemberStatus, now: float) -> None:
        """Postpones declaring members dead if it looks as if a network partition has just ended.

        The sign is that `refuter` has proved to be alive although its `status` was dead, or suspected by the maximum
        number of nodes.
        """
        core = self._core
        if status.rank is not Rank.DEAD and len(status.accusers) < core.settings.max_accusers:
            return
        self._suspicions.postpone_deaths(now)
        # Tell the other members that this node has suspected, so that they can refute too. Gossip avoids suspects, so
        # they would otherwise hear of it only by chance.
        if now >= self._suspects_notified_at + core.settings.probe_interval:
            self._suspects_notified_at = now
            own_accuser_id = core.identity.node_id[:ACCUSER_BYTES]
            for entry in core.table.entries(sorted(core.table.suspects)):
                if own_accuser_id in entry.status.accusers and entry is not refuter:
                    self._notify_suspect(entry, now)

    def _notify_suspect(self, entry: MemberEntry, now: float) -> None:
        """Tells a node at once that it is suspected or declared dead, so that it can refute."""
        address = entry.row.status.address
        if address is not None and self._suspect_notice_limit.try_acquire(now):
            self._core.send_datagram(self._core.pack_message(wire.GOSSIP, (pack_row(entry.row),)), address)

    def suspect_member(self, entry: MemberEntry, now: float, *, refused: bool) -> None:
        """Suspects a member, or confirms the suspicion of it, after this node's own probe failed.

        `refused` says that the member's machine refused the TCP connection, so no agent listens there.
        """
        status = entry.row.status
        own_accuser_id = self._core.identity.node_id[:ACCUSER_BYTES]
        self._core.count("accusations")
        if refused:
            self._core.count("accusations of a refusal")
        accused = status._replace(
            rank=Rank.SUSPECT, accusers=(own_accuser_id,), refused_accusers=(own_accuser_id,) if refused else ()
        )
        self.merge_row(entry.row._replace(status=accused), status.node_id, now)

    def may_open_suspicion(self) -> bool:
        """Returns True if this node is below its limit of suspicions that no other node has confirmed."""
        table = self._core.table
        mine = (self._core.identity.node_id[:ACCUSER_BYTES],)
        unconfirmed = sum(entry.status.accusers == mine for entry in table.entries(table.suspects))
        return unconfirmed < max_unconfirmed_suspicions(table.cluster_size)

    def forget_member(self, node_id: bytes, now: float) -> None:
        """Marks a member as left and drops its data, because an operator has asked to forget it.

        If the member is still running, it will contradict this and rejoin.
        """
        core = self._core
        entry = core.table.get_for_update(node_id)
        previous_state = entry.state
        entry.declare_gone(Rank.LEFT)
        state_changes.set_state(core, entry, State.LEFT, now)
        state_changes.report_state_change(core, entry, previous_state)
        entry.ended_at = min(entry.ended_at, now - core.settings.reap_after)
        entry.is_forgotten = True
        state_changes.drop_gone_member_data(core, entry, now)
        self._broadcaster.queue_row(node_id, now, first=True)

    def reap_gone_members(self, now: float) -> None:
        """Drops the data of dead and left members after `reap_after`, and their entries after `forget_after`."""
        core = self._core
        for node_id in list(core.table.gone):
            entry = core.table.get_for_update(node_id)
            age = now - entry.ended_at
            if age >= core.settings.reap_after and not entry.is_reaped:
                entry.has_timed_out = True
                state_changes.drop_gone_member_data(core, entry, now)
            if age >= core.settings.forget_after:
                core.table.remove(node_id, now)
                self._broadcaster.rows.discard(node_id)


def _newest_section_versions(stored: MemberRow, received: MemberRow, generation: int) -> tuple[SectionVersion, ...]:
    """Merges the stored and the received version numbers of a member's data, keeping the newest of each kind.

    Versions from another run of the member than `generation` are ignored.
    """
    mine = stored.section_versions if stored.status.generation == generation else ()
    theirs = received.section_versions if received.status.generation == generation else ()
    return mine if mine == theirs or not theirs else merge_section_versions(mine, theirs)
