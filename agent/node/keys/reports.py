"""The key reports of the members: which of them have which key, and which member sends the key document.

Each report is decoded once for each version of its section.

Only `key_manager` uses it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from ....gossip.values.member import Address, Member, SectionKind
from ..sections import PayloadError
from .authority import EpochWitnesses
from .coverage import KeyIdsByNode
from .document import EPOCH_LIMIT, KeyDocument, KeyReport

# Reports that are kept beyond twice those of the members, before the ones of former members are dropped.
_SPARE = 64


class MemberKeyReports:
    """The key reports that members published since their last restart. `members`: returns all members of gossip."""

    def __init__(self, members: Callable[[], Iterable[Member]]) -> None:
        self._members = members
        self._decoded: dict[bytes, tuple[tuple[int, int, bytes], KeyReport | None]] = {}
        self._limit = _SPARE
        self._witnesses = EpochWitnesses()
        self.absent_key_ids: Callable[[], KeyIdsByNode] = dict
        """Returns the key ids of nodes that are no longer members, but may return."""
        self.not_awaited: Callable[[], list[str]] = list
        """Returns the names or addresses of the absent nodes for which a rotation does not wait."""
        self.reinstalled_node_ids: Callable[[], Collection[str]] = tuple
        """Returns the ids in hex of dead and left members that have returned with a new id."""
        self.seeds: Callable[[], Collection[Address]] = tuple
        """Returns the seed addresses that an operator gave this node."""
        self.answered_addresses: Callable[[], Collection[Address]] = tuple
        """Returns the addresses that answered this node."""

    def report_of(self, member: Member) -> KeyReport | None:
        """Returns a member's report; None if it is missing, malformed or from an earlier run."""
        section = member.sections.get(SectionKind.KEYS)
        if section is None or section.generation < member.generation:
            return None
        version = section[:3]
        cached = self._decoded.get(member.node_id)
        if cached is None or cached[0] != version:
            try:
                report = KeyReport.decode(section.payload)
            except PayloadError:
                report = None
            if len(self._decoded) >= self._limit:
                self._drop_former_members()
            cached = self._decoded[member.node_id] = (version, report)
        return cached[1]

    def _drop_former_members(self) -> None:
        decoded = self._decoded
        self._decoded = {m.node_id: decoded[m.node_id] for m in self._members() if m.node_id in decoded}
        self._limit = 2 * len(self._decoded) + _SPARE

    def _live_reports(self) -> Iterator[tuple[Member, KeyReport]]:
        for member in self._members():
            if member.state.is_living and (report := self.report_of(member)) is not None:
                yield member, report

    def on_report(self, member: Member) -> KeyDocument | None:
        """Handles a member's new report. Returns the document that it carries."""
        report = self.report_of(member)
        self._witnesses.record_first_seed_epochs(self._epochs_by_address(self.seeds(), (member,)))
        return None if report is None else report.document

    def trusted_epochs(self, *, is_check: bool = False) -> list[int]:
        """Returns the epochs to trust while this node has no document.

        `is_check`: also runs `EpochWitnesses.count_reported_epochs`.
        """
        live = [member for member in self._members() if member.state.is_living]
        of_seeds = self._epochs_by_address(self.seeds(), live)
        self._witnesses.record_first_seed_epochs(of_seeds)
        if is_check:
            # This node counts with epoch 0, because it has no key document yet.
            self._witnesses.count_reported_epochs(
                of_seeds, [0, *self._epochs_by_address(set(self.answered_addresses()), live).values()]
            )
        return self._witnesses.trusted_epochs()

    def _epochs_by_address(self, addresses: Collection[Address], members: Iterable[Member]) -> dict[Address, int]:
        """Returns the lowest epoch that is reported at each of these addresses.

        Counts by address, not by node id: one forged frame can invent hundreds of ids, which are declared dead slowly.
        """
        epochs: dict[Address, int] = {}
        for member in members:
            if member.address is not None and member.address in addresses and (report := self.report_of(member)):
                epochs[member.address] = min(report.order[0], epochs.get(member.address, EPOCH_LIMIT))
        return epochs

    def documents(self) -> list[tuple[KeyDocument, Member]]:
        """Returns the documents that living members send."""
        return [(report.document, member) for member, report in self._live_reports() if report.document is not None]

    def addresses_with_key(self, key: str) -> frozenset[Address]:
        """Returns the addresses of the living members that have this key."""
        return frozenset(m.address for m, report in self._live_reports() if m.address is not None and key in report.ids)

    def document_carrier_id(self, document: KeyDocument, here: bytes) -> bytes:
        """Returns the id of the live follower that gossips the document: the issuer, or else the lowest id.

        A follower is a node that has adopted the document. `here`: the id of this node, which is a follower.
        """
        order = document.order
        followers = {here, *(m.node_id for m, report in self._live_reports() if report.order == order)}
        return document.issuer if document.issuer in followers else min(followers)

    def live_and_gone_key_ids(self, here: bytes, own: tuple[str, ...]) -> tuple[KeyIdsByNode, KeyIdsByNode]:
        """Returns the key ids of living members, and of dead, left or absent nodes.

        `own`: the keys of this node, because its report may be older.
        """
        live: dict[bytes, tuple[str, ...]] = {}
        gone: dict[bytes, tuple[str, ...]] = {**self.absent_key_ids()}
        reinstalled = self.reinstalled_node_ids()
        for member in self._members():
            report = self.report_of(member)
            has = own if member.node_id == here else () if report is None else report.ids
            gone.pop(member.node_id, None)
            if member.state.is_living:
                live[member.node_id] = has
            elif not member.is_transient and member.node_id.hex() not in reinstalled:
                gone[member.node_id] = has
        return live, gone

    def key_ids_by_node(self) -> Mapping[str, tuple[str, ...]]:
        """Returns the keys of each lasting member that has reported them, by its id in hex."""
        lasting = (member for member in self._members() if not member.is_transient)
        return {m.node_id.hex(): report.ids for m in lasting if (report := self.report_of(m)) is not None}
