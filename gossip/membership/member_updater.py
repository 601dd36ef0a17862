"""Merges claims about other nodes and derives the state in which they are shown.

claim alive           shown alive at once
claim suspect         shown suspect until `since + timeout(confirmations)`, then dead; earlier when the machine answered
                      two accusers that no agent listens (see `suspicion`)
claim dead            from another node, about a node shown alive or suspect: shown suspect until
                      `since + shortest` at the latest, so that the node can refute
claim left            shown left at once

`since` is the time when this version of the claim first stopped being shown alive here. Hearing it again does not
change `since`. `suspicion` computes the deadlines, `state_changes` changes the state and reports it.

After a restart, a section that the new row does not name may be gone, or only unheard of: a ping's summary and a lone
section each make a row with one head, and other nodes pass such rows on. So a row counts as whole only on its owner's
word, or when gossip and syncs have had time to complete it.

`message_merger` passes in received rows, and `detection/prober` this node's own accusations.
"""

from __future__ import annotations

import enum

from ..dissemination.broadcast import Broadcast
from ..dissemination.sections import Sections
from ..state.core import Core
from ..state.member_entry import NEVER, Entry
from ..state.rate_limits import TABLE_FULL, RateLimit
from ..values.effects import ChangeKind
from ..values.member import ACCUSER_BYTES, LivenessClaim, Rank, State
from ..values.precedence import cap_accusers, is_outdated, join, same_version
from ..values.timing import max_unconfirmed
from ..wire import codec as wire
from ..wire.items import pack_row
from ..wire.messages import Head, Row, newest_heads
from . import state_changes
from .suspicion import Suspicions
from .unknown_senders import UnknownSenders

# Rate limit for telling nodes that they are suspected or declared dead. Without it, forged claims would make this
# node flood a victim (amplification).
_WARNINGS_A_SECOND = 50
# Rate limit for pinging nodes whose rows a full table refused, for the same reason.
_RESERVE_PINGS_A_SECOND = 10
# Seconds after the news of a restart from which the member's row counts as whole, whoever has sent it.
_WHOLE_ROW_SECONDS = 30.0
_ENDED = {Rank.DEAD: State.DEAD, Rank.LEFT: State.LEFT}


class RowVerdict(enum.Enum):
    """Results of merging a row."""

    NEWER = "brought news"
    KNOWN = "known"
    OUTDATED = "about an older version than the one held"
    IGNORED = "not believed from this sender"


class Liveness:
    """Merges rows into the member table and updates the shown states."""

    def __init__(
        self,
        core: Core,
        broadcast: Broadcast,
        sections: Sections,
        suspicions: Suspicions,
        unknown_senders: UnknownSenders,
    ) -> None:
        self._core = core
        self._broadcast = broadcast
        self._sections = sections
        self._suspicions = suspicions
        self._unknown_senders = unknown_senders
        self._reserve_pings = RateLimit(_RESERVE_PINGS_A_SECOND)
        self._warnings = RateLimit(_WARNINGS_A_SECOND)
        self._accused_warned_at = NEVER
        self._restarted_at: dict[bytes, float] = {}
        """The members whose entries `may_lack_heads`."""

    def accept(self, row: Row, via: bytes, now: float, age: int | None = None) -> RowVerdict:
        """Merges a row about another node, received from `via`. `age`: seconds since that node died or left."""
        claim = row.claim
        entry = self._core.table.get(claim.node_id)
        if entry is None:
            return self._admit(row, via, now, age or 0)
        if claim == entry.row.claim and (not row.heads or row.heads == entry.row.heads):
            state_changes.keep_age(self._core, entry, now, age)
            verdict = RowVerdict.KNOWN
        else:
            verdict = self._merge(entry, row, via, now, age)
        if entry.unconfirmed:
            self._core.table.edit(claim.node_id).unconfirmed = False
        return verdict

    def confirm_heads(self, node_id: bytes) -> None:
        """Notes that a member's row names all its sections. Reports those of its last run that are gone."""
        if self._restarted_at.pop(node_id, None) is None or self._core.table.get(node_id) is None:
            return
        entry = self._core.table.edit(node_id)
        awaited, entry.may_lack_heads = entry.awaited(), False
        for kind in awaited:
            if entry.head(kind) is None and not entry.is_tombstone:
                self._core.report_change(node_id, ChangeKind.SECTION, kind, again=True)

    def confirm_old_restarts(self, now: float) -> None:
        for node_id in [each for each, at in self._restarted_at.items() if now >= at + _WHOLE_ROW_SECONDS]:
            self.confirm_heads(node_id)

    def _refuses(self, claim: LivenessClaim, via: bytes, now: float) -> bool:
        """Returns True if a limit keeps this new id out. Pings the node if the table's reserve could take it."""
        core, held = self._core, len(self._core.table)
        refusal = core.admission.refusal(held, via, now, answered=via == claim.node_id)
        if refusal is None:
            return False
        core.count_refusal("new ids", refusal, now, sender=via)
        has_reserve = refusal == TABLE_FULL and not core.admission.is_full(held, answered=True)
        if has_reserve and claim.rank is Rank.ALIVE and claim.address is not None and self._reserve_pings.take(now):
            self._unknown_senders.ping(claim.address, now)
        return True

    def _admit(self, row: Row, via: bytes, now: float, age: int) -> RowVerdict:
        core = self._core
        claim = cap_accusers(row.claim, core.settings.max_accusers)
        ended = claim.rank in _ENDED
        entry = Entry(Row(claim, row.heads), _ENDED.get(claim.rank, State.ALIVE), now)
        entry.is_tombstone = ended
        entry.ended_at = now - age
        entry.reaped = ended and age >= core.settings.reap_after
        # Nodes would otherwise hand back to each other the tombstones that `transient_members` drops.
        is_over = age > core.settings.forget_after or (entry.reaped and entry.is_transient)
        if is_over or self._refuses(row.claim, via, now):
            return RowVerdict.IGNORED
        core.table.add(entry, now)
        if ended:
            core.table.gone.add(claim.node_id)
        else:
            core.table.living.add(claim.node_id)
            core.table.grown_at = now
            core.report_change(claim.node_id, ChangeKind.JOINED)
            if claim.rank is Rank.SUSPECT:
                self._suspicions.begin(entry, now)
                state_changes.report(self._core, entry, State.ALIVE)
            self._sections.request_newer(entry, via, now)
        self._broadcast.queue_row(claim.node_id, now)
        return RowVerdict.NEWER

    def _merge(self, entry: Entry, row: Row, via: bytes, now: float, age: int | None) -> RowVerdict:
        core = self._core
        held = entry.row
        claim = join(held.claim, row.claim, core.settings.max_accusers)
        heads = _newest(held, row, claim.generation)
        if claim is held.claim and heads == held.heads:
            state_changes.keep_age(self._core, entry, now, age)
            return RowVerdict.OUTDATED if is_outdated(row.claim, held.claim) else RowVerdict.KNOWN
        entry = core.table.edit(entry.node_id)
        was_reaped = entry.reaped
        entry.row = Row(claim, heads)
        if claim is not held.claim:
            self._update_shown_state(entry, held.claim, now, age)
        core.table.touch(entry, now)
        has_new_heads = heads != held.heads or claim.generation != held.claim.generation or was_reaped > entry.reaped
        if has_new_heads:
            self._sections.request_newer(entry, via, now)
        if entry.pending:
            self._warn(entry, now)
        else:
            # A refutation is sent before other news, because every delay can let the node be declared dead.
            self._broadcast.queue_row(entry.node_id, now, first=claim.rank is Rank.ALIVE, claim_only=not has_new_heads)
        return RowVerdict.NEWER

    def _update_shown_state(self, entry: Entry, before: LivenessClaim, now: float, age: int | None) -> None:
        """Updates the shown state after the claim changed."""
        claim = entry.row.claim
        renewed = claim.generation > before.generation
        if renewed:
            self._core.restart_seen_at = self._restarted_at[entry.node_id] = now
            entry.may_lack_heads = True
            entry.udp_broken = False
            entry.vitals = None  # the load of the previous run is no longer valid
            entry.began_at = None
            if not entry.is_tombstone:
                self._core.report_change(entry.node_id, ChangeKind.REPLACED)
        if claim.address != before.address:
            entry.validated = None
            entry.rtt = None
            if not entry.is_tombstone:
                self._core.report_change(entry.node_id, ChangeKind.ADDRESS)
        if entry.shown is State.SUSPECT and not renewed and claim.incarnation > before.incarnation:
            self._on_refuted(entry, before, now)
        if entry.shown is State.ALIVE or not same_version(claim, before):
            entry.reset_suspicion(now)
        was = entry.shown
        if claim.rank is Rank.ALIVE:
            state_changes.show(self._core, entry, State.ALIVE, now)
        elif claim.rank is Rank.LEFT:
            state_changes.show(self._core, entry, State.LEFT, now)
        elif claim.rank is Rank.SUSPECT or (entry.is_living and not entry.unconfirmed):
            self._suspicions.begin(entry, now)
        else:
            # An entry that is unconfirmed after a pause of this node is also shown dead at once: the time to refute has
            # passed, and other nodes may have dropped the entry.
            state_changes.show(self._core, entry, State.DEAD, now)
        state_changes.report(self._core, entry, was, renewed=renewed)
        state_changes.keep_age(self._core, entry, now, age)

    def _on_refuted(self, refuter: Entry, claim: LivenessClaim, now: float) -> None:
        """Handles a suspect's refutation of `claim`. If that was confirmed, a split has probably ended.

        Then verdicts wait, and this node warns those that it has accused. Gossip avoids suspects, so they would
        otherwise hear of the suspicion only by chance.
        """
        core = self._core
        if claim.rank is not Rank.DEAD and len(claim.accusers) < core.settings.max_accusers:
            return
        self._suspicions.hold(now)
        if now >= self._accused_warned_at + core.settings.probe_interval:
            self._accused_warned_at, mine = now, core.identity.node_id[:ACCUSER_BYTES]
            for entry in core.table.entries(sorted(core.table.suspects)):
                if mine in entry.claim.accusers and entry is not refuter:
                    self._warn(entry, now)

    def _warn(self, entry: Entry, now: float) -> None:
        """Tells a node at once that it is suspected or declared dead, so that it can refute."""
        address = entry.row.claim.address
        if address is not None and self._warnings.take(now):
            self._core.send(self._core.message(wire.GOSSIP, (pack_row(entry.row),)), address)

    def accuse(self, entry: Entry, now: float, *, refused: bool) -> None:
        """Accuses a living member after this node's own probe failed.

        `refused`: its machine answered that no agent listens.
        """
        claim = entry.row.claim
        mine = self._core.identity.node_id[:ACCUSER_BYTES]
        self._core.count("accusations")
        if refused:
            self._core.count("accusations of a refusal")
        accused = claim._replace(rank=Rank.SUSPECT, accusers=(mine,), refused=(mine,) if refused else ())
        self.accept(entry.row._replace(claim=accused), claim.node_id, now)

    def may_accuse_unconfirmed(self) -> bool:
        """Returns True while this node's unconfirmed suspicions are below their limit."""
        table = self._core.table
        mine = (self._core.identity.node_id[:ACCUSER_BYTES],)
        alone = sum(entry.claim.accusers == mine for entry in table.entries(table.suspects))
        return alone < max_unconfirmed(table.size)

    def forget(self, node_id: bytes, now: float) -> None:
        """Turns a member into a tombstone on an operator's command. A node that still runs refutes it."""
        core = self._core
        entry = core.table.edit(node_id)
        was = entry.shown
        entry.declare(Rank.LEFT)
        state_changes.show(core, entry, State.LEFT, now)
        state_changes.report(core, entry, was)
        entry.ended_at = min(entry.ended_at, now - core.settings.reap_after)
        entry.is_forgotten = True
        state_changes.reap(core, entry, now)
        self._broadcast.queue_row(node_id, now, first=True)

    def reap(self, now: float) -> None:
        """Removes dead nodes: first their sections (`reap_after`), later their tombstones (`forget_after`)."""
        core = self._core
        for node_id in list(core.table.gone):
            entry = core.table.edit(node_id)
            age = now - entry.ended_at
            if age >= core.settings.reap_after and not entry.reaped:
                entry.has_timed_out = True
                state_changes.reap(core, entry, now)
            if age >= core.settings.forget_after:
                core.table.remove(node_id, now)
                self._broadcast.rows.discard(node_id)


def _newest(held: Row, offered: Row, generation: int) -> tuple[Head, ...]:
    """Returns the newest version of each section that belongs to this generation."""
    mine = held.heads if held.claim.generation == generation else ()
    theirs = offered.heads if offered.claim.generation == generation else ()
    return mine if mine == theirs or not theirs else newest_heads(mine, theirs)
