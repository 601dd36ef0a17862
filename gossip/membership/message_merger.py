"""Applies the contents of a message. News about this node goes to `refutation`; other news is merged into the table.

Rows are applied before sections and vitals. These are stored only for a known node and generation, and the row that
introduces both is often in the same packet. In the other order, the record of a new or restarted node would be dropped,
and pulled over TCP later. The cost is small: a row schedules a pull, which the section then cancels.
"""

from __future__ import annotations

from typing import NamedTuple

from ..dissemination.direct_updates import DirectUpdater
from ..dissemination.sections import SectionExchange
from ..dissemination.vitals_relay import VitalsRelay
from ..state.core import NodeCore
from ..state.rate_limits import UpdateOrigin
from ..values import precedence
from ..values.member import Address, MemberStatus, Rank, SectionKind
from ..wire.messages import (
    NO_ITEMS,
    Ack,
    MemberRow,
    Message,
    MessageItems,
    Ping,
    SectionVersion,
    SenderStatus,
    VitalsItem,
)
from .member_updater import MemberUpdater, RowOutcome
from .merge_backlog import MergeBacklog
from .refutation import Refuter


class MergeResult(NamedTuple):
    """The result of merging a message."""

    has_updates: bool
    outdated_ids: tuple[bytes, ...]
    """Ids of nodes about which the sender has older claims than this node."""


_NO_UPDATES = MergeResult(has_updates=False, outdated_ids=())


class MessageMerger:
    """Merges everything that other nodes send."""

    def __init__(  # noqa: PLR0913, PLR0917 - the parts that it uses
        self,
        core: NodeCore,
        member_updater: MemberUpdater,
        sections: SectionExchange,
        direct_updater: DirectUpdater,
        vitals: VitalsRelay,
        refuter: Refuter,
    ) -> None:
        self._core = core
        self._member_updater = member_updater
        self._sections = sections
        self._direct_updater = direct_updater
        self._vitals = vitals
        self._refuter = refuter
        self.backlog: MergeBacklog = MergeBacklog(core)

    def merge_message(self, message: Message, address: Address | None, now: float) -> MergeResult:
        """Merges a message: the sender's own claim, then its items.

        `address`: where the sender can be reached, or None when that is unknown.
        """
        sender, items = message.sender, message.items
        # In a ping request, `items.address` belongs to the target, not the sender, and `address` is None.
        claimed = items.address if items.address == address else None
        verdict = self.merge_sender_status(sender, address, now, claimed)
        if items.unknown_count:
            self._core.counters["items of unknown type"] += items.unknown_count
        result = self.merge_items(items, sender.node_id, now) if items is not NO_ITEMS else _NO_UPDATES
        if items is not NO_ITEMS and sender.node_id in self._core.table.living:
            self._merge_direct_updates(message, now)
        if items.unparsed_slices:
            self.backlog.add(
                items.unparsed_slices,
                UpdateOrigin.GOSSIP,
                lambda part, later: self.merge_items(part, sender.node_id, later),
            )
        if verdict is RowOutcome.OUTDATED:
            return MergeResult(result.has_updates, (sender.node_id, *result.outdated_ids))
        return result

    def _merge_direct_updates(self, message: Message, now: float) -> None:
        """Merges the direct updates and the adverts of a message. Those about this node go to the refutation."""
        sender, items = message.sender, message.items
        self._direct_updater.handle_message(message, now)
        for delta in items.batch.deltas if items.batch else ():
            if delta.node_id == self._core.identity.node_id:
                self._refuter.refute_forged_sections(delta.generation, (delta.advert.section_version,), now)
        for advert in items.adverts:
            if advert.node_id == self._core.identity.node_id:
                self._refuter.refute_forged_sections(advert.generation, (advert.section_version,), now)
            else:
                self._sections.request_advertised_section(advert, sender.node_id, now)

    def merge_sender_status(
        self, sender: SenderStatus, address: Address | None, now: float, claimed: Address | None = None
    ) -> RowOutcome:
        """Merges the claim that the sender of a packet makes about itself.

        `address`: where the sender can be reached, or None when unknown. `claimed`: the address that the sender itself
        claims.
        """
        entry = self._core.table.get(sender.node_id)
        held = None if entry is None else entry.row.status
        if held is not None and held.generation == sender.generation and held.incarnation == sender.incarnation:
            verdict = RowOutcome.KNOWN if held.rank is Rank.ALIVE else RowOutcome.OUTDATED
            if claimed not in {None, held.address}:
                verdict = self._merge_sender_address(sender, claimed, now)
        elif address is not None:
            verdict = self._merge_alive_status(sender, address, now)
        elif held is not None and held[:3] > sender:
            verdict = self._merge_alive_status(sender, held.address, now)
        else:
            # A new id or incarnation may have a new address, which this packet lacks. Wait for the sender's row.
            return RowOutcome.IGNORED
        if self._core.table.get(sender.node_id) is None:
            return RowOutcome.IGNORED  # the limit of new ids refused it
        entry = self._core.table.get_for_update(sender.node_id)
        entry.last_contact = now
        entry.is_unconfirmed = False
        self._core.record_sender(sender.node_id)
        self._core.check_address_conflict(entry.status, now)
        return verdict

    def _merge_sender_address(self, sender: SenderStatus, claimed: Address | None, now: float) -> RowOutcome:
        """Handles a member that claims an address different from the stored one, for example IPv6 instead of IPv4.

        Both addresses have the same version, so a comparison of tables shows no difference. All nodes choose the same
        one of the two (see `precedence`). If it is not the member's own, the member gets a correction and answers with
        a new incarnation.
        """
        verdict = self._merge_alive_status(sender, claimed, now)
        return verdict if self._core.table.address_of(sender.node_id) == claimed else RowOutcome.OUTDATED

    def _merge_alive_status(self, sender: SenderStatus, address: Address | None, now: float) -> RowOutcome:
        """Merges the claim that the sender is alive at `address`."""
        return self._merge_row(MemberRow(MemberStatus(*sender, Rank.ALIVE, address)), sender.node_id, now)

    def _merge_row(self, row: MemberRow, sender_id: bytes, now: float, age: int | None = None) -> RowOutcome:
        """Merges a row, or passes it to the refutation if it has this node's id.

        OUTDATED: `sender_id` needs a correction.
        """
        if row.status.node_id != self._core.identity.node_id:
            return self._member_updater.merge_row(row, sender_id, now, age)
        behind = precedence.is_outdated(row.status, self._core.me.status)
        changed = self._refuter.refute_status(row.status, now)
        changed = self._refuter.refute_forged_sections(row.status.generation, row.section_versions, now) or changed
        return RowOutcome.OUTDATED if changed or behind else RowOutcome.KNOWN

    def merge_items(self, items: MessageItems, sender: bytes, now: float) -> MergeResult:
        """Merges all items of a message or slice."""
        has_updates = False
        outdated_ids: list[bytes] = []
        ages = dict(items.ages)
        known = self._core.table.get(sender)
        trusted = known is None or known.is_living
        mine = self._core.identity.node_id
        for row in items.rows:
            node_id = row.status.node_id
            # A sender that this node shows dead is believed only about itself and about this node. If its other rows
            # were merged, two nodes that show each other dead would never recover.
            if not trusted and node_id not in {sender, mine}:
                self._core.count("rows of the dead ignored")
                continue
            verdict = self._merge_row(row, sender, now, ages.get(node_id))
            if node_id == sender and row.section_versions and verdict in (RowOutcome.NEWER, RowOutcome.KNOWN):
                self._member_updater.mark_versions_complete(sender)
            has_updates = has_updates or verdict is RowOutcome.NEWER
            if verdict is RowOutcome.OUTDATED and (node_id == mine or not self._core.is_stale):
                outdated_ids.append(node_id)
        if trusted:
            has_updates = self._merge_sections_and_vitals(items, now) or has_updates
        return MergeResult(has_updates, tuple(outdated_ids))

    def _merge_sections_and_vitals(self, items: MessageItems, now: float) -> bool:
        """Merges the sections and vitals of a message. Items about this node go to the refutation."""
        mine, has_updates = self._core.identity.node_id, False
        for item in items.sections:
            if item.node_id == mine:
                head = SectionVersion(item.kind, item.section.version, item.section.digest)
                self._refuter.refute_forged_sections(item.section.generation, (head,), now)
            else:
                has_updates = self._sections.merge_section(item, now, relay=True) or has_updates
        for vitals in items.vitals:
            if vitals.node_id == mine:
                self._refuter.refute_forged_vitals(vitals.generation, vitals.packed, now)
            else:
                self._vitals.merge_vitals(vitals, now)
        return has_updates

    def merge_summary(self, message: Ping | Ack, now: float) -> None:
        """Merges the record version and the vitals that a ping or ack carries about its sender."""
        sender, summary = message.sender, message.summary
        entry = self._core.table.get(sender.node_id)
        if entry is None or entry.status.generation != sender.generation:
            return
        if summary.record_version:
            head = entry.section_version(SectionKind.RECORD)
            if head is None or head.version < summary.record_version:
                news = SectionVersion(SectionKind.RECORD, summary.record_version, summary.record_digest)
                status = entry.status._replace(rank=Rank.ALIVE, accusers=(), refused_accusers=())
                self._merge_row(MemberRow(status, (news,)), sender.node_id, now)
        if entry.may_lack_versions and summary.table_hash == self._core.table.hash:  # the hash covers its sections
            self._member_updater.mark_versions_complete(sender.node_id)
        if message.vitals:
            self._vitals.merge_vitals(VitalsItem(sender.node_id, sender.generation, 0.0, message.vitals), now)
