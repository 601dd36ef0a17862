"""Applies the contents of a message. News about this node goes to `refutation`; other news is merged into the table.

Rows are applied before sections and vitals. These are stored only for a known node and generation, and the row that
introduces both is often in the same packet. In the other order, the record of a new or restarted node would be dropped,
and pulled over TCP later. The cost is small: a row schedules a pull, which the section then cancels.
"""

from __future__ import annotations

from typing import NamedTuple

from ..dissemination.direct_updates import DirectUpdates
from ..dissemination.sections import Sections
from ..dissemination.vitals_relay import VitalsRelay
from ..state.core import Core
from ..state.rate_limits import NewsSource
from ..values import precedence
from ..values.member import Address, LivenessClaim, Rank, SectionKind
from ..wire.messages import NO_ITEMS, Ack, Head, Items, Message, Ping, Row, SenderClaim, VitalsItem
from .member_updater import Liveness, RowVerdict
from .merge_backlog import Backlog
from .refutation import Refutation


class MergeResult(NamedTuple):
    """The result of merging a message."""

    has_news: bool
    outdated: tuple[bytes, ...]
    """Ids of nodes about which the sender has older claims than this node."""


_NO_NEWS = MergeResult(has_news=False, outdated=())


class Apply:
    """Merges everything that other nodes send."""

    def __init__(  # noqa: PLR0913, PLR0917 - the parts that it uses
        self,
        core: Core,
        liveness: Liveness,
        sections: Sections,
        updates: DirectUpdates,
        vitals: VitalsRelay,
        refutation: Refutation,
    ) -> None:
        self._core = core
        self._liveness = liveness
        self._sections = sections
        self._updates = updates
        self._vitals = vitals
        self._refutation = refutation
        self.backlog: Backlog = Backlog(core)

    def merge_message(self, message: Message, address: Address | None, now: float) -> MergeResult:
        """Merges a message: the sender's own claim, then its items.

        `address`: where the sender can be reached, or None when that is unknown.
        """
        sender, items = message.sender, message.items
        # In a ping request, `items.address` belongs to the target, not the sender, and `address` is None.
        claimed = items.address if items.address == address else None
        verdict = self.merge_sender(sender, address, now, claimed)
        if items.unknown:
            self._core.counters["items of unknown type"] += items.unknown
        result = self.merge_items(items, sender.node_id, now) if items is not NO_ITEMS else _NO_NEWS
        if items is not NO_ITEMS and sender.node_id in self._core.table.living:
            self._merge_updates(message, now)
        if items.bulk:
            self.backlog.add(
                items.bulk, NewsSource.GOSSIP, lambda part, later: self.merge_items(part, sender.node_id, later)
            )
        if verdict is RowVerdict.OUTDATED:
            return MergeResult(result.has_news, (sender.node_id, *result.outdated))
        return result

    def _merge_updates(self, message: Message, now: float) -> None:
        """Merges the direct updates and the adverts of a message. Those about this node go to the refutation."""
        sender, items = message.sender, message.items
        self._updates.receive(message, now)
        for delta in items.batch.deltas if items.batch else ():
            if delta.node_id == self._core.identity.node_id:
                self._refutation.about_my_sections(delta.generation, (delta.advert.head,), now)
        for advert in items.adverts:
            if advert.node_id == self._core.identity.node_id:
                self._refutation.about_my_sections(advert.generation, (advert.head,), now)
            else:
                self._sections.request_advertised(advert, sender.node_id, now)

    def merge_sender(
        self, sender: SenderClaim, address: Address | None, now: float, claimed: Address | None = None
    ) -> RowVerdict:
        """Merges the claim that the sender of a packet makes about itself.

        `address`: where the sender can be reached, or None when unknown. `claimed`: the address that the sender itself
        claims.
        """
        entry = self._core.table.get(sender.node_id)
        held = None if entry is None else entry.row.claim
        if held is not None and held.generation == sender.generation and held.incarnation == sender.incarnation:
            verdict = RowVerdict.KNOWN if held.rank is Rank.ALIVE else RowVerdict.OUTDATED
            if claimed not in {None, held.address}:
                verdict = self._merge_address(sender, claimed, now)
        elif address is not None:
            verdict = self._merge_alive(sender, address, now)
        elif held is not None and held[:3] > sender:
            verdict = self._merge_alive(sender, held.address, now)
        else:
            # A new id or incarnation may have a new address, which this packet lacks. Wait for the sender's row.
            return RowVerdict.IGNORED
        if self._core.table.get(sender.node_id) is None:
            return RowVerdict.IGNORED  # the limit of new ids refused it
        entry = self._core.table.edit(sender.node_id)
        entry.last_contact = now
        entry.unconfirmed = False
        self._core.note_sender(sender.node_id)
        self._core.check_address(entry.claim, now)
        return verdict

    def _merge_address(self, sender: SenderClaim, claimed: Address | None, now: float) -> RowVerdict:
        """Handles a member that claims an address different from the stored one, for example IPv6 instead of IPv4.

        Both addresses have the same version, so a comparison of tables shows no difference. All nodes choose the same
        one of the two (see `precedence`). If it is not the member's own, the member gets a correction and answers with
        a new incarnation.
        """
        verdict = self._merge_alive(sender, claimed, now)
        return verdict if self._core.table.address_of(sender.node_id) == claimed else RowVerdict.OUTDATED

    def _merge_alive(self, sender: SenderClaim, address: Address | None, now: float) -> RowVerdict:
        """Merges the claim that the sender is alive at `address`."""
        return self._merge_row(Row(LivenessClaim(*sender, Rank.ALIVE, address)), sender.node_id, now)

    def _merge_row(self, row: Row, via: bytes, now: float, age: int | None = None) -> RowVerdict:
        """Merges a row, or passes it to the refutation if it has this node's id. OUTDATED: `via` needs a correction."""
        if row.claim.node_id != self._core.identity.node_id:
            return self._liveness.accept(row, via, now, age)
        behind = precedence.is_outdated(row.claim, self._core.me.claim)
        changed = self._refutation.about_me(row.claim, now)
        changed = self._refutation.about_my_sections(row.claim.generation, row.heads, now) or changed
        return RowVerdict.OUTDATED if changed or behind else RowVerdict.KNOWN

    def merge_items(self, items: Items, sender: bytes, now: float) -> MergeResult:
        """Merges all items of a message or slice."""
        has_news = False
        outdated: list[bytes] = []
        ages = dict(items.ages)
        known = self._core.table.get(sender)
        trusted = known is None or known.is_living
        mine = self._core.identity.node_id
        for row in items.rows:
            node_id = row.claim.node_id
            # A sender that this node shows dead is believed only about itself and about this node. If its other rows
            # were merged, two nodes that show each other dead would never recover.
            if not trusted and node_id not in {sender, mine}:
                self._core.count("rows of the dead ignored")
                continue
            verdict = self._merge_row(row, sender, now, ages.get(node_id))
            if node_id == sender and row.heads and verdict in (RowVerdict.NEWER, RowVerdict.KNOWN):
                self._liveness.confirm_heads(sender)
            has_news = has_news or verdict is RowVerdict.NEWER
            if verdict is RowVerdict.OUTDATED and (node_id == mine or not self._core.stale):
                outdated.append(node_id)
        if trusted:
            has_news = self._merge_sections_and_vitals(items, now) or has_news
        return MergeResult(has_news, tuple(outdated))

    def _merge_sections_and_vitals(self, items: Items, now: float) -> bool:
        """Merges the sections and vitals of a message. Items about this node go to the refutation."""
        mine, has_news = self._core.identity.node_id, False
        for item in items.sections:
            if item.node_id == mine:
                head = Head(item.kind, item.section.version, item.section.digest)
                self._refutation.about_my_sections(item.section.generation, (head,), now)
            else:
                has_news = self._sections.merge(item, now, relay=True) or has_news
        for vitals in items.vitals:
            if vitals.node_id == mine:
                self._refutation.about_my_vitals(vitals.generation, vitals.packed, now)
            else:
                self._vitals.merge(vitals, now)
        return has_news

    def merge_summary(self, message: Ping | Ack, now: float) -> None:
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
                self._merge_row(Row(claim, (news,)), sender.node_id, now)
        if entry.may_lack_heads and summary.table_hash == self._core.table.hash:  # the hash covers its sections
            self._liveness.confirm_heads(sender.node_id)
        if message.vitals:
            self._vitals.merge(VitalsItem(sender.node_id, sender.generation, 0.0, message.vitals), now)
