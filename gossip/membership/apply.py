"""Applies the contents of a message. News about this node goes to `refutation`; other news is merged into the table.

Rows are applied before sections and vitals. These are stored only for a known node and generation, and the row that
introduces both is often in the same packet. In the other order, the record of a new or restarted node would be dropped,
and pulled over TCP later. The cost is small: a row schedules a pull, which the section then cancels.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from ..dissemination.sections import Sections
from ..dissemination.vitals_relay import VitalsRelay
from ..state.core import Core
from ..state.rate_limits import NewsSource
from ..values import precedence
from ..values.member import Address, LivenessClaim, Rank, SectionKind
from ..wire.messages import NO_ITEMS, Ack, Head, Items, Ping, Row, SenderClaim, VitalsItem
from .backlog import Backlog, Job
from .liveness import Liveness, RowVerdict
from .refutation import Refutation


class MergeResult(NamedTuple):
    """The result of merging a message."""

    has_news: bool
    outdated: tuple[bytes, ...]
    """Ids of nodes about which the sender has older claims than this node."""


NOTHING_TAKEN = MergeResult(has_news=False, outdated=())


class Apply:
    """Merges everything that other nodes send."""

    def __init__(  # noqa: PLR0913, PLR0917 - the parts that a message changes
        self,
        core: Core,
        liveness: Liveness,
        sections: Sections,
        relay: VitalsRelay,
        refutation: Refutation,
        backlog: Backlog,
    ) -> None:
        self._core = core
        self._liveness = liveness
        self._sections = sections
        self._relay = relay
        self._refutation = refutation
        self._backlog = backlog

    def merge_message(self, sender: SenderClaim, address: Address | None, items: Items, now: float) -> MergeResult:
        """Merges a message: the sender's own claim, then its items.

        `address`: where the sender can be reached, or None when that is unknown.
        """
        # In a ping request, `items.address` belongs to the target, not the sender, and `address` is None.
        claimed = items.address if items.address == address else None
        verdict = self.merge_sender(sender, address, now, claimed)
        if items.unknown:
            self._core.counters["items of unknown type"] += items.unknown
        taken = self.take(items, sender.node_id, now) if items is not NO_ITEMS else NOTHING_TAKEN
        if items.bulk:
            self.take_slices(
                items.bulk, NewsSource.GOSSIP, lambda found, later: self.take(found, sender.node_id, later)
            )
        if verdict is RowVerdict.OUTDATED:
            return MergeResult(taken.has_news, (sender.node_id, *taken.outdated))
        return taken

    def merge_sender(
        self, sender: SenderClaim, address: Address | None, now: float, claimed: Address | None = None
    ) -> RowVerdict:
        """Merges the claim that the sender of a packet makes about itself.

        `address`: where the sender can be reached, or None when unknown. `claimed`: the address that the sender itself
        claims.
        """
        entry = self._core.table.get(sender.node_id)
        if entry is None:
            if address is None:
                return RowVerdict.IGNORED
            verdict = self._accept_sender(Row(LivenessClaim(*sender, Rank.ALIVE, address)), now)
        else:
            claim = entry.row.claim
            if claim.generation == sender.generation and claim.incarnation == sender.incarnation:
                verdict = RowVerdict.KNOWN if claim.rank is Rank.ALIVE else RowVerdict.OUTDATED
                if claimed not in {None, claim.address}:
                    verdict = self._merge_address(sender, claimed, now)
            elif address is None and sender[1:] > (claim.generation, claim.incarnation):
                # A new incarnation may have a new address, which this packet lacks. Wait for the sender's row.
                return RowVerdict.IGNORED
            else:
                row = Row(LivenessClaim(*sender, Rank.ALIVE, address or claim.address))
                verdict = self._accept_sender(row, now)
        if self._core.table.get(sender.node_id) is None:
            return RowVerdict.IGNORED  # the limit of new ids refused it
        entry = self._core.table.edit(sender.node_id)
        entry.last_contact = now
        entry.unconfirmed = False
        self._core.note_sender(sender.node_id)
        return verdict

    def _merge_address(self, sender: SenderClaim, claimed: Address | None, now: float) -> RowVerdict:
        """Handles a member that claims another address than the one stored, for example IPv6 instead of IPv4.

        Both addresses have the same version, so a comparison of tables shows no difference. All nodes choose the same
        one of the two (see `precedence`). If it is not the member's own, the member gets a correction and answers with
        a new incarnation.
        """
        verdict = self._accept_sender(Row(LivenessClaim(*sender, Rank.ALIVE, claimed)), now)
        entry = self._core.table.get(sender.node_id)
        return verdict if entry is not None and entry.claim.address == claimed else RowVerdict.OUTDATED

    def _accept_sender(self, row: Row, now: float) -> RowVerdict:
        """Merges a sender's row about itself. A clone of this node sends under this node's id."""
        if row.claim.node_id == self._core.identity.node_id:
            return self._about_me(row, now)
        return self._liveness.accept(row, row.claim.node_id, now)

    def _about_me(self, row: Row, now: float) -> RowVerdict:
        """Passes a row about this node to the refutation. Returns OUTDATED if the sender needs a correction."""
        behind = precedence.outdated(row.claim, self._core.me.claim)
        changed = self._refutation.about_me(row.claim, now)
        changed = self._refutation.about_my_sections(row.claim.generation, row.heads, now) or changed
        return RowVerdict.OUTDATED if changed or behind else RowVerdict.KNOWN

    def take_slices(
        self,
        slices: tuple[bytes, ...],
        origin: NewsSource,
        merge: Callable[[Items, float], object],
        end: Callable[[float], None] = lambda _: None,
    ) -> None:
        """Merges the slices of a long message one after the other in later turns. `end` is called after the last."""
        self._backlog.add(Job(slices, origin, merge, end))

    def take(self, items: Items, sender: bytes, now: float) -> MergeResult:
        """Merges all items of a message or slice."""
        has_news = False
        outdated: list[bytes] = []
        ages = dict(items.ages)
        known = self._core.table.get(sender)
        trusted = known is None or known.live
        mine = self._core.identity.node_id
        for row in items.rows:
            node_id = row.claim.node_id
            # A sender that this node shows dead is believed only about itself and about this node. If its other rows
            # were merged, two nodes that show each other dead would never recover.
            if not trusted and node_id not in {sender, mine}:
                self._core.count("rows of the dead ignored")
                continue
            if node_id == self._core.identity.node_id:  # not `mine`: a refutation can change the id
                verdict = self._about_me(row, now)
            else:
                verdict = self._liveness.accept(row, sender, now, ages.get(node_id))
            has_news = has_news or verdict is RowVerdict.NEWER
            if verdict is RowVerdict.OUTDATED and (node_id == mine or not self._core.stale):
                outdated.append(node_id)
        if trusted:
            has_news = self._take_sections(items, now) or has_news
        return MergeResult(has_news, tuple(outdated))

    def _take_sections(self, items: Items, now: float) -> bool:
        """Merges the sections and vitals of a message. Items about this node go to the refutation."""
        mine, has_news = self._core.identity.node_id, False
        for item in items.sections:
            if item.node_id == mine:
                head = Head(item.kind, item.section.version, item.section.digest)
                self._refutation.about_my_sections(item.section.generation, (head,), now)
            else:
                has_news = self._sections.take(item, now, relay=True) or has_news
        for vitals in items.vitals:
            if vitals.node_id == mine:
                self._refutation.about_my_vitals(vitals.generation, vitals.packed, now)
            else:
                self._relay.take(vitals, now)
        return has_news

    def report(self, message: Ping | Ack, now: float) -> None:
        """Merges the record version and the vitals that a ping or ack carries about its sender."""
        sender, summary = message.sender, message.summary
        entry = self._core.table.get(sender.node_id)
        if entry is None or entry.claim.generation != sender.generation:
            return
        if summary.record_version:
            head = entry.head(SectionKind.RECORD)
            if head is None or head.version < summary.record_version:
                news = Head(SectionKind.RECORD, summary.record_version, summary.record_digest)
                claim = entry.claim._replace(rank=Rank.ALIVE, accusers=(), refused=())
                self._accept_sender(Row(claim, (news,)), now)
        if message.vitals:
            self._relay.take(VitalsItem(sender.node_id, sender.generation, 0.0, message.vitals), now)
