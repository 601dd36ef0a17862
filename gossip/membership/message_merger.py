"""Applies the contents of a message. Updates about this node go to `refutation`; others are merged into the table.

Members' statuses are applied before their published data and load figures. The latter are stored only for a known run
of a known node, and the status that introduces it is often in the same packet. In the other order, the data of a new or
restarted node would be dropped, and downloaded over TCP later. The cost is small: a status schedules a download, which
the data then cancels.
"""

from __future__ import annotations

from typing import NamedTuple

from ..dissemination.direct_updates import DirectUpdater
from ..dissemination.sections import PublishedDataExchange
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
    """Ids of the nodes for which the message's sender has an older status than this node has."""


_NO_UPDATES = MergeResult(has_updates=False, outdated_ids=())


class MessageMerger:
    """Merges received messages into the member table, and passes statements about this node to the `Refuter`."""

    def __init__(  # noqa: PLR0913, PLR0917 - the parts that it uses
        self,
        core: NodeCore,
        member_updater: MemberUpdater,
        sections: PublishedDataExchange,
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
        """Merges a message into the member table: first the sender's own status, then the message's items.

        `address` is where the sender can be reached, or None if that is unknown.
        """
        sender, items = message.sender, message.items
        # In a ping request, `items.address` belongs to the target, not the sender, and `address` is None.
        advertised = items.address if items.address == address else None
        sender_outcome = self.merge_sender_status(sender, address, now, advertised)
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
        if sender_outcome is RowOutcome.OUTDATED:
            return MergeResult(result.has_updates, (sender.node_id, *result.outdated_ids))
        return result

    def _merge_direct_updates(self, message: Message, now: float) -> None:
        """Applies the changes of published data that members send directly instead of by gossip.

        A message may also just name a version of some node's data. If this node lacks that version, it schedules a
        download. If the data is its own, it checks that the version is not forged.
        """
        sender, items = message.sender, message.items
        self._direct_updater.handle_message(message, now)
        deltas = items.batch.deltas if items.batch else ()
        for delta in deltas:
            if delta.node_id == self._core.identity.node_id:
                self._refuter.refute_forged_sections(delta.generation, (delta.advert.section_version,), now)
        for advert in items.adverts:
            if advert.node_id == self._core.identity.node_id:
                self._refuter.refute_forged_sections(advert.generation, (advert.section_version,), now)
            else:
                self._sections.request_advertised_section(advert, sender.node_id, now)

    def merge_sender_status(
        self, sender: SenderStatus, address: Address | None, now: float, advertised: Address | None = None
    ) -> RowOutcome:
        """Treats a received packet as a sign that its sender is alive, and updates the member table.

        `address` is where the sender can be reached, or None if unknown. `advertised` is the address that the packet
        states, if any.

        Returns OUTDATED if the table overrules the sender, for example by listing it as suspect. The caller must then
        tell the sender.
        """
        entry = self._core.table.get(sender.node_id)
        stored = None if entry is None else entry.row.status
        # Compare the sender's generation (its run) and incarnation with the stored ones.
        if stored is not None and stored.generation == sender.generation and stored.incarnation == sender.incarnation:
            outcome = RowOutcome.KNOWN if stored.rank is Rank.ALIVE else RowOutcome.OUTDATED
            if advertised not in {None, stored.address}:
                outcome = self._merge_sender_address(sender, advertised, now)
        elif address is not None:
            outcome = self._merge_alive_status(sender, address, now)
        elif stored is not None and stored[:3] > sender:  # the packet is from an older generation or incarnation
            outcome = self._merge_alive_status(sender, stored.address, now)
        else:
            # The sender is new, or has restarted or refuted, so its address may have changed. This packet has no
            # address, so wait for the sender's full status.
            return RowOutcome.IGNORED
        if self._core.table.get(sender.node_id) is None:
            return RowOutcome.IGNORED  # the sender is new, and the limits on new node ids kept it out of the table
        entry = self._core.table.get_for_update(sender.node_id)
        # Record the contact.
        entry.last_contact = now
        entry.is_unconfirmed = False
        self._core.record_sender(sender.node_id)
        self._core.check_address_conflict(entry.status, now)
        return outcome

    def _merge_sender_address(self, sender: SenderStatus, advertised: Address | None, now: float) -> RowOutcome:
        """Handles a member that advertises another address than the stored one, for example IPv6 instead of IPv4.

        Both addresses have the same incarnation number, so neither is newer. All nodes therefore pick one by a fixed
        rule (see `precedence`). If the stored address wins, this returns OUTDATED, so that the member is told. It then
        announces its address again with a higher incarnation.
        """
        outcome = self._merge_alive_status(sender, advertised, now)
        return outcome if self._core.table.address_of(sender.node_id) == advertised else RowOutcome.OUTDATED

    def _merge_alive_status(self, sender: SenderStatus, address: Address | None, now: float) -> RowOutcome:
        """Merges the status "alive at `address`" for the sender of a packet."""
        return self._merge_or_refute_status(MemberRow(MemberStatus(*sender, Rank.ALIVE, address)), sender.node_id, now)

    def _merge_or_refute_status(
        self, row: MemberRow, sender_id: bytes, now: float, age: int | None = None
    ) -> RowOutcome:
        """Merges a received status of another node, or refutes a wrong status of this node.

        Returns OUTDATED if the sender's information is out of date, so that it should be sent the current status.
        """
        if row.status.node_id != self._core.identity.node_id:
            return self._member_updater.merge_row(row, sender_id, now, age)
        behind = precedence.is_outdated(row.status, self._core.me.status)
        changed = self._refuter.refute_status(row.status, now)
        changed = self._refuter.refute_forged_sections(row.status.generation, row.section_versions, now) or changed
        return RowOutcome.OUTDATED if changed or behind else RowOutcome.KNOWN

    def merge_items(self, items: MessageItems, sender: bytes, now: float) -> MergeResult:
        """Applies the member statuses, published data and load figures in a message from the node `sender`.

        The result says whether anything was new, and lists the nodes about which the sender is out of date.
        """
        has_updates = False
        outdated_ids: list[bytes] = []
        ages = dict(items.ages)
        sender_entry = self._core.table.get(sender)
        trusted = sender_entry is None or sender_entry.is_living
        own_id = self._core.identity.node_id
        for row in items.rows:
            node_id = row.status.node_id
            # Ignore what a dead or left sender says about third nodes. Still accept what it says about itself and about
            # this node, or two nodes that regard each other as dead would never recover.
            if not trusted and node_id not in {sender, own_id}:
                self._core.count("rows of the dead ignored")
                continue
            outcome = self._merge_or_refute_status(row, sender, now, ages.get(node_id))
            # A member's status lists the versions of its published data. The list is certainly complete only if the
            # member itself has sent it, as here.
            if node_id == sender and row.section_versions and outcome in (RowOutcome.NEWER, RowOutcome.KNOWN):
                self._member_updater.mark_all_section_versions_known(sender)
            has_updates = has_updates or outcome is RowOutcome.NEWER
            if outcome is RowOutcome.OUTDATED and (node_id == own_id or not self._core.is_stale):
                outdated_ids.append(node_id)
        if trusted:
            has_updates = self._merge_sections_and_vitals(items, now) or has_updates
        return MergeResult(has_updates, tuple(outdated_ids))

    def _merge_sections_and_vitals(self, items: MessageItems, now: float) -> bool:
        """Stores the published data and the load figures in a message. Returns True if any published data was new.

        Anything about this node itself is not stored, but checked for forgery.
        """
        own_id = self._core.identity.node_id
        has_updates = False
        for item in items.sections:
            if item.node_id == own_id:
                version = SectionVersion(item.kind, item.section.version, item.section.digest)
                self._refuter.refute_forged_sections(item.section.generation, (version,), now)
            else:
                has_updates = self._sections.merge_section(item, now, relay=True) or has_updates
        for vitals in items.vitals:
            if vitals.node_id == own_id:
                self._refuter.refute_forged_vitals(vitals.generation, vitals.packed, now)
            else:
                self._vitals.merge_vitals(vitals, now)
        return has_updates

    def merge_summary(self, message: Ping | Ack, now: float) -> None:
        """Applies what a ping or ack says about its sender: its load figures, and the version of its node record."""
        sender, summary = message.sender, message.summary
        entry = self._core.table.get(sender.node_id)
        if entry is None or entry.status.generation != sender.generation:
            return
        if summary.record_version:
            known_version = entry.section_version(SectionKind.RECORD)
            if known_version is None or known_version.version < summary.record_version:
                new_version = SectionVersion(SectionKind.RECORD, summary.record_version, summary.record_digest)
                status = entry.status._replace(rank=Rank.ALIVE, accusers=(), refused_accusers=())
                self._merge_or_refute_status(MemberRow(status, (new_version,)), sender.node_id, now)
        # The sender has restarted, and this node may not yet know all the data that it publishes. If both member tables
        # have the same hash, nothing is missing.
        if entry.may_lack_versions and summary.table_hash == self._core.table.hash:
            self._member_updater.mark_all_section_versions_known(sender.node_id)
        if message.vitals:
            self._vitals.merge_vitals(VitalsItem(sender.node_id, sender.generation, 0.0, message.vitals), now)
