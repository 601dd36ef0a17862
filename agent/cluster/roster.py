"""Builds the immutable view of the cluster, which all queries read, from gossip's members, their sections and vitals.

When gossip reports a change, the roster rebuilds that node's `NodeRecord`, replaces the view, and informs the watchers,
in one turn of trio's thread. So readers in any thread see a complete view, old or new.

Vitals arrive every second. They are applied lazily: the next reader of `view` merges them.
"""

import threading
import time
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any

import attrs
import trio

from ...gossip.values.address import address_text
from ...gossip.values.effects import Change, Changed
from ...gossip.values.member import ACCUSER_BYTES, Member, SectionKind, State
from ...placement.experience.history import History
from ...placement.index.view import View
from ...placement.nodes.derive import inventory_of
from ...placement.nodes.node_record import NO_NOTE, NodeRecord, NodeState
from ..node.clock import ClockReading, shift
from ..node.sections import LabelSource
from .cluster_log import ClusterLog, NodeChange
from .load_bands import LoadBands
from .names import Names
from .section_fields import DECODERS, fields_of, here_and_now, note_here, passing_fields
from .stated_clock import SHIFT_SECONDS, StatedClock
from .subscriptions import NodeEvent, Subscriptions, changed_labels, changed_runtimes

_SECTION_EVENTS: dict[int, str] = {kind: kind.name.lower() for kind in SectionKind}
_EVENTS = {
    Change.JOINED: "joined",
    Change.SUSPECTED: "suspected",
    Change.REFUTED: "refuted",
    Change.FAILED: "failed",
    Change.LEFT: "left",
    Change.REPLACED: "replaced",
    Change.FORGOTTEN: "forgotten",
    Change.ADDRESS: "address",
    Change.VITALS: "vitals",
    Change.UDP_BROKEN: "udp-broken",
    Change.UDP_WORKS: "udp-works",
}
_STATES = {state: NodeState[state.name] for state in State}
# Number of nodes from which a cluster is large: its records need more memory than the code of all calls.
LARGE = 250
_NOTHING_REMEMBERED: Mapping[str, History] = MappingProxyType({})
_NO_SOURCES: Mapping[str, LabelSource] = MappingProxyType({})


class Roster:
    """The members of the cluster, their records, and the history that they share.

    `view` and `histories` are immutable snapshots, safe in any thread; read each only once for a query. `unix` returns
    the time of the agent's `Clock`. `epoch` returns the seconds to add to trio's time to get that time.
    """

    def __init__(
        self,
        here: bytes,
        member: Callable[[bytes], Member | None],
        *,
        epoch: Callable[[], float] = lambda: 0.0,
        unix: Callable[[], float] = time.time,
        link: Callable[[str], tuple[str, bool]] = lambda _host: ("", False),
    ) -> None:
        """`link`: returns the network class of the route to an address, and whether it is a fast cable."""
        self._link = link
        self._view = View.of((), here=here.hex())
        # Members with newer vitals than in the view. The lock is for readers in other threads.
        self._fresh: dict[str, Member] = {}
        self._swapping = threading.RLock()
        self.watchers: Subscriptions = Subscriptions()
        self.large: trio.Event = trio.Event()
        """Set when the view first has `LARGE` nodes."""
        self.log: ClusterLog = ClusterLog()
        self.histories: Mapping[str, History] = _NOTHING_REMEMBERED
        self._member = member
        self._epoch = epoch
        self._unix = unix
        self._names = Names()
        self._by_accuser: dict[bytes, str] = {}
        """Node ids by their short form in a suspicion."""
        self._bands = LoadBands()
        # Cache of each node's decoded sections, by version. Vitals change often, but sections rarely do.
        self._decoded: dict[str, dict[int, tuple[tuple[int, int, bytes], dict[str, Any]]]] = {}
        self._clocks: dict[str, StatedClock] = {}
        """The clock of each node that publishes times."""
        self._sources: dict[str, Mapping[str, LabelSource]] = {}

    @property
    def view(self) -> View:
        if self._fresh:
            with self._swapping:
                fresh, self._fresh = self._fresh, {}
                for node_id, member in fresh.items():
                    held = self._view.get(node_id)
                    if held is not None:
                        self._view = self._view.replace(attrs.evolve(held, **passing_fields(member)))
        return self._view

    def identity(self, here: bytes) -> None:
        """Handles a new generation or id of this node. Gossip reports only changes of others."""
        old = self.view.here
        if here.hex() == old:
            self.changed(Changed(here, Change.REPLACED), self._member(here))
            return
        with self._swapping:
            self._view = View.of(self.view.records, here=here.hex(), isolated=self.view.isolated)
        old_id = bytes.fromhex(old)
        self.changed(Changed(old_id, Change.FORGOTTEN), self._member(old_id))
        self.changed(Changed(here, Change.JOINED), self._member(here))

    def changed(self, change: Changed, member: Member | None) -> None:
        """Updates the view with the current state of a member; None removes the node."""
        node_id = change.node_id.hex()
        if member is not None and change.what is Change.VITALS and self._can_wait(node_id, member):
            with self._swapping:
                self._fresh[node_id] = member
            self._publish_load(node_id, member)
            return
        if member is None:
            self._remove(change.node_id)
            self._publish_change(self._event_name(change), node_id)
            return
        before, sources = (self.view.get(node_id), self.histories), self.label_sources(node_id)
        record = self._record(node_id, member)
        with self._swapping:
            self._fresh.pop(node_id, None)
            self._view = self.view.replace(record)
        self._by_accuser.setdefault(change.node_id[:ACCUSER_BYTES], node_id)
        if len(self._view) >= LARGE:
            self.large.set()
        # A restarted node publishes its sections again: no event if nothing changed.
        if not change.again or before != (record, self.histories):
            self._publish_change(self._event_name(change), node_id, before=before[0])
            self._log(change, member, before[0], sources)
            if change.what is Change.VITALS:
                self._publish_load(node_id, member)
        other = self.view.get(self._names.note(record) or "")
        # The same name at the same address is no conflict: a node without a state directory gets a new id when it
        # restarts, and its old id is still listed for a while.
        if other is not None and other.addr != record.addr:
            self.log.shared_name(record, other)
            self._publish_change("name-conflict", node_id, other)

    def _remove(self, member_id: bytes) -> None:
        node_id = member_id.hex()
        self._decoded.pop(node_id, None)
        self._clocks.pop(node_id, None)
        self._sources.pop(node_id, None)
        self._remember(node_id, None)
        self._by_accuser.pop(member_id[:ACCUSER_BYTES], None)
        self._names.forget(node_id)
        self._bands.forget(node_id)
        self.log.forgotten(node_id, self.view.get(node_id))
        with self._swapping:
            self._view = self.view.remove(node_id)

    def _can_wait(self, node_id: str, member: Member) -> bool:
        """Returns True if new vitals can be applied lazily: nobody subscribes to them, and the clock offset holds."""
        clock = self._clocks.get(node_id)
        if clock is not None and clock.states_times and abs(self._shift(member, clock) - clock.shift) > SHIFT_SECONDS:
            return False
        return not self.watchers.of_vitals and self._view.get(node_id) is not None

    def _shift(self, member: Member, clock: StatedClock) -> float:
        return shift(member, clock.reading, self._epoch())

    def name_of(self, node_id: str) -> str:
        """Returns the name of a node, or the beginning of its id if it has none."""
        record = self.view.get(node_id)
        return record.name if record is not None and record.name else node_id[:12]

    def label_sources(self, node_id: str) -> Mapping[str, LabelSource]:
        """Returns who set each operator label of a node, by label key. Detected labels have no entry."""
        return self._sources.get(node_id, _NO_SOURCES)

    def clocks_ahead(self, step: float) -> Mapping[str, float]:
        """Returns for each living node by how many seconds its wall clock is ahead of ours, if known.

        `step`: by how much our wall clock is ahead of our `Clock`.
        """
        ahead: dict[str, float] = {}
        for node_id, clock in self._clocks.items():
            member, record = self._member(bytes.fromhex(node_id)), self._view.get(node_id)
            if member is None or record is None or not record.state.is_living:
                continue
            # A reading refers to the clock in the node's vitals, so it is useless until vitals have arrived.
            if clock.reading is not None and member.began_at is not None:
                ahead[node_id] = clock.reading.step - self._shift(member, clock) - step
        return ahead

    def isolation(self, *, isolated: bool) -> None:
        with self._swapping:
            self._view = self.view.with_isolated(isolated=isolated)
        self._publish_change("isolated" if isolated else "connected", self.view.here)

    def links_changed(self) -> None:
        """Refreshes `network_class` and `fast_link` of all records after a local network change. Sends no event."""
        with self._swapping:
            for record in self.view.records:
                member = self._member(bytes.fromhex(record.node_id))
                way = {} if member is None else self._link_to(record.node_id, member)
                if any(getattr(record, name) != value for name, value in way.items()):
                    self._view = self.view.replace(attrs.evolve(record, **way))

    def _link_to(self, node_id: str, member: Member) -> dict[str, Any]:
        """Returns the record fields `network_class` and `fast_link` for the route from this node to the member."""
        if member.address is None or node_id == self._view.here:
            return {"network_class": "", "fast_link": False}
        network_class, fast = self._link(member.address[0])
        return {"network_class": network_class, "fast_link": fast}

    def conflict(self) -> None:
        self._publish_change("conflict", self.view.here)

    def _publish_load(self, node_id: str, member: Member) -> None:
        """Publishes a `load` event if the node's load entered another band. Does nothing while no events are needed."""
        held = self._view.get(node_id)
        if held is not None and member.vitals is not None and self.watchers.is_needed:
            band = self._bands.moved(node_id, member.vitals.load1_centi, inventory_of(held.capabilities).usable_milli)
            if band:
                self._publish_change("load", node_id, detail=band)

    def claim_lost(self, claim_id: str, node_id: str) -> None:
        """Reports that a claim on this node ended although its owner did not release it."""
        self._publish_change("claim-lost", node_id, detail=claim_id)

    def _publish_change(
        self,
        kind: str,
        node_id: str,
        other: NodeRecord | None = None,
        *,
        before: NodeRecord | None = None,
        detail: str = "",
    ) -> None:
        if not self.watchers.is_needed:
            self.watchers.skip(kind)
        else:
            record = self.view.get(node_id)
            keys = (changed_runtimes if kind == "runtimes" else changed_labels)(before, record)
            self.watchers.publish(
                NodeEvent(
                    kind=kind, node_id=node_id, record=record, other=other, at=time.time(), keys=keys, detail=detail
                )
            )

    def _log(
        self, change: Changed, member: Member, before: NodeRecord | None, old_sources: Mapping[str, LabelSource]
    ) -> None:
        """Logs one change. For this node, logs only refutations, because its other changes are logged elsewhere."""
        node_id = change.node_id.hex()
        record = self._view.get(node_id)
        if record is None or (node_id == self._view.here and change.what is not Change.REFUTED):
            return
        is_record = change.what is Change.SECTION and change.section == SectionKind.RECORD
        event = NodeChange(
            record=record,
            before=before,
            accusers=self._accusers(member) if change.what is Change.SUSPECTED else (),
            keys=changed_labels(before, record) if is_record else (),
            sources=self.label_sources(node_id),
            old_sources=old_sources,
        )
        self.log.changed(change.what, event)

    def _accusers(self, member: Member) -> tuple[str, ...]:
        """Returns the names of the nodes that suspect a member, or the beginnings of their ids if unknown."""
        found = self._by_accuser
        return tuple(self.name_of(found[prefix]) if prefix in found else prefix.hex() for prefix in member.accusers)

    def _event_name(self, change: Changed) -> str:
        if change.what is Change.SECTION:
            return _SECTION_EVENTS.get(change.section or 0, "section")
        return _EVENTS[change.what]

    def _record(self, node_id: str, member: Member) -> NodeRecord:
        fields = self._fields(node_id, member)
        clock = self._clock(node_id, member, fields.pop("clock", None))
        self._sources[node_id] = fields.pop("sources", _NO_SOURCES)
        history, engines = fields.pop("history", None), fields.pop("engines", None)
        note = fields.pop("schedule_note", NO_NOTE)
        clock.states_times = history is not None or engines is not None or note != NO_NOTE
        self._remember(node_id, None if history is None else clock.in_own_clock(history, self._unix(), node_id))
        return NodeRecord(
            node_id=node_id,
            # Without a port, this node has no address yet.
            addr=address_text(member.address) if member.address is not None and member.address[1] else "",
            state=_STATES[member.state],
            generation=member.generation,
            udp_broken=member.udp_broken,
            unreachable=member.unreachable,
            schedule_note=note_here(note, self._epoch() - clock.shift),
            engines=None if engines is None else here_and_now(engines, self._epoch() - clock.shift),
            **self._link_to(node_id, member),
            **passing_fields(member),
            **fields,
        )

    def _clock(self, node_id: str, member: Member, reading: ClockReading | None) -> StatedClock:
        clock = self._clocks.setdefault(node_id, StatedClock())
        clock.reading = reading
        clock.move(self._shift(member, clock))
        return clock

    def _fields(self, node_id: str, member: Member) -> dict[str, Any]:
        """Returns the fields from a node's sections.

        From an earlier run of the node, only the record is used, until the new record arrives. Other sections, such as
        a cordon, are valid only if the current run publishes them.
        """
        fields: dict[str, Any] = {}
        known = self._decoded.setdefault(node_id, {})
        for kind, section in member.sections.items():
            if kind not in DECODERS or (kind != SectionKind.RECORD and section.generation < member.generation):
                continue
            if not section.payload and kind != SectionKind.RECORD:
                continue  # empty: the owner replaced a forged section that it never published
            version = (section.generation, section.version, section.digest)
            held = known.get(kind)
            if held is None or held[0] != version:
                held = known[kind] = (version, fields_of(kind, section.payload))
                if bad := held[1].pop("bad_name", ""):
                    self.log.bad_name(node_id, bad)
            fields |= held[1]
        return fields

    def _remember(self, node_id: str, history: History | None) -> None:
        """Sets another node's entry in `histories`; None removes it. Skips this node: `Histories` has its full data."""
        if history is self.histories.get(node_id) or node_id == self.view.here:
            return
        others = {node: held for node, held in self.histories.items() if node != node_id}
        self.histories = MappingProxyType(others if history is None else {**others, node_id: history})
