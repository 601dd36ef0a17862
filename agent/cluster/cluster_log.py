"""Logs each change of another node as one line with a constant event name.

When a thousand nodes change at once (a cut cable, an attack), the log must not fill the disk. So at most `LINES` lines
of each event are written in `WINDOW_SECONDS`, followed by one line with the number of omitted ones.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from types import MappingProxyType

import attrs
import structlog
import trio

from ...gossip.values.effects import Change
from ...placement.nodes.node_record import NodeRecord
from ..node.sections import CONFIGURED, UNKNOWN_USER, LabelSource

log: structlog.typing.FilteringBoundLogger = structlog.get_logger("shoal.cluster")

LINES = 20
WINDOW_SECONDS = 10.0
_SHOWN_LABELS = 20
# Limit of accusers in one line.
_SHOWN_ACCUSERS = 4

_NO_SOURCES: Mapping[str, LabelSource] = MappingProxyType({})


class LineLimit:
    """Rate limit for log lines: `LINES` for each event name in a window. `clock`: returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        # event -> start of its window, lines written, lines omitted
        self._windows: dict[str, tuple[float, int, int]] = {}
        self._waits = trio.Event()

    def allows(self, event: str) -> bool:
        """Returns True if one more line of this event may be written, and counts it."""
        now = self._clock()
        began, written, left_out = self._windows.get(event, (now, 0, 0))
        if now - began >= WINDOW_SECONDS:
            self._sum(event, left_out)
            began, written, left_out = now, 0, 0
        allowed = written < LINES
        self._windows[event] = (began, written + allowed, left_out + (not allowed))
        if not allowed:
            self._waits.set()
        return allowed

    def sum_up(self) -> None:
        """Logs the number of omitted lines for each window that has ended."""
        now = self._clock()
        for event, (began, _, left_out) in list(self._windows.items()):
            if now - began >= WINDOW_SECONDS:
                del self._windows[event]
                self._sum(event, left_out)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Logs the number of omitted lines soon after each window, even without a new event."""
        while True:
            await self._waits.wait()
            self._waits = trio.Event()
            await trio.sleep(WINDOW_SECONDS)
            self.sum_up()

    def _sum(self, event: str, left_out: int) -> None:
        if left_out:
            log.warning("log.more", of=event, lines=left_out, seconds=int(WINDOW_SECONDS))


@attrs.frozen(kw_only=True)
class NodeChange:
    """One change: the node as it is and was in the view, and who caused it.

    `accusers`: names of the nodes whose probes failed; empty when others report the death. `keys`: the changed labels.
    `sources` and `old_sources`: where the node's labels come from now and came from before.
    """

    record: NodeRecord
    before: NodeRecord | None = None
    accusers: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()
    sources: Mapping[str, LabelSource] = _NO_SOURCES
    old_sources: Mapping[str, LabelSource] = _NO_SOURCES


class ClusterLog:
    """Logs the changes of other nodes, and this node's refutations. `audit` logs this node's other changes."""

    def __init__(self, limit: LineLimit | None = None) -> None:
        self._limit = LineLimit() if limit is None else limit

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        await self._limit.run()

    def changed(self, what: Change, change: NodeChange) -> None:
        if what in _PROBED and change.record.unreachable:
            return  # an unreachable node refutes a suspicion every second; `node.unreachable` is logged instead
        write = _WRITERS.get(what)
        if write is not None:
            write(self, change)

    def bad_name(self, node_id: str, name: str) -> None:
        if self._limit.allows("node.bad_name"):
            log.warning("node.bad_name", node=node_id, name=name, hint="shown by its id")

    def shared_name(self, record: NodeRecord, other: NodeRecord) -> None:
        if self._limit.allows("node.name_conflict"):
            others = {"other": other.node_id, "other_address": other.addr}
            log.warning("node.name_conflict", **_place(record), **others)

    def forgotten(self, node_id: str, before: NodeRecord | None) -> None:
        if self._limit.allows("node.forgotten"):
            log.info("node.forgotten", **(_place(before) if before is not None else {"node": node_id}))

    def joined(self, change: NodeChange) -> None:
        if self._limit.allows("node.joined"):
            log.info("node.joined", **_place(change.record), state=str(change.record.state))

    def suspected(self, change: NodeChange) -> None:
        if self._limit.allows("node.suspected"):
            by = ", ".join(change.accusers[:_SHOWN_ACCUSERS])
            log.info("node.suspected", **_place(change.record), **({"by": by} if by else {}))

    def refuted(self, change: NodeChange) -> None:
        if self._limit.allows("node.refuted"):
            log.info("node.refuted", **_place(change.record), incarnation=change.record.incarnation)

    def failed(self, change: NodeChange) -> None:
        if self._limit.allows("node.failed"):
            log.warning("node.failed", **_place(change.record))

    def left(self, change: NodeChange) -> None:
        if self._limit.allows("node.left"):
            log.info("node.left", **_place(change.record))

    def replaced(self, change: NodeChange) -> None:
        if self._limit.allows("node.replaced"):
            log.info("node.replaced", **_place(change.record), **_moved(change), generation=change.record.generation)

    def moved(self, change: NodeChange) -> None:
        """Logs a node's new address, unless `node.replaced` has already logged it after a restart."""
        if _moved(change) and self._limit.allows("node.moved"):
            log.info("node.moved", **_place(change.record), **_moved(change))

    def udp(self, change: NodeChange) -> None:
        if change.record.udp_broken:
            if self._limit.allows("node.udp_broken"):
                hint = "the node answers by TCP, so a firewall probably drops UDP to it"
                log.warning("node.udp_broken", **_place(change.record), hint=hint)
        elif self._limit.allows("node.udp_works"):
            log.info("node.udp_works", **_place(change.record))

    def section(self, change: NodeChange) -> None:
        """Logs a change of schedule, labels or reachability; other sections are not logged."""
        record, before = change.record, change.before
        if _standing(before) != _standing(record):
            self._schedule(record)
        if record.unreachable != (before is not None and before.unreachable):
            self._reachability(record)
        if change.keys:
            self._labels(change)

    def _schedule(self, record: NodeRecord) -> None:
        if self._limit.allows("node.schedule"):
            reason = {"reason": record.schedule_note.reason} if record.schedule_note.reason else {}
            standing = {"schedule": str(record.schedulable), "weight": record.weight}
            log.info("node.schedule", **_place(record), **standing, **reason)

    def _reachability(self, record: NodeRecord) -> None:
        if record.unreachable:
            if self._limit.allows("node.unreachable"):
                log.warning("node.unreachable", **_place(record), hint="the node itself reports this")
        elif self._limit.allows("node.reachable"):
            log.info("node.reachable", **_place(record))

    def _labels(self, change: NodeChange) -> None:
        if self._limit.allows("node.labels"):
            keys = change.keys
            more = f" and {len(keys) - _SHOWN_LABELS} more" if len(keys) > _SHOWN_LABELS else ""
            authors = {_author(change.sources.get(key, change.old_sources.get(key))) for key in keys}
            labels = ", ".join(keys[:_SHOWN_LABELS]) + more
            log.info("node.labels", **_place(change.record), labels=labels, set_by=", ".join(sorted(authors)))


_PROBED = frozenset({Change.SUSPECTED, Change.REFUTED})
_WRITERS: dict[Change, Callable[[ClusterLog, NodeChange], None]] = {
    Change.JOINED: ClusterLog.joined,
    Change.SUSPECTED: ClusterLog.suspected,
    Change.REFUTED: ClusterLog.refuted,
    Change.FAILED: ClusterLog.failed,
    Change.LEFT: ClusterLog.left,
    Change.REPLACED: ClusterLog.replaced,
    Change.ADDRESS: ClusterLog.moved,
    Change.UDP_BROKEN: ClusterLog.udp,
    Change.UDP_WORKS: ClusterLog.udp,
    Change.SECTION: ClusterLog.section,
}


def _place(record: NodeRecord) -> dict[str, str]:
    return {"node": record.node_id, "name": record.name or record.node_id[:12], "address": record.addr}


def _moved(change: NodeChange) -> dict[str, str]:
    """Returns the log field `before` with the node's previous address; empty if the address did not change."""
    before = change.before
    return {} if before is None or before.addr == change.record.addr else {"before": before.addr}


def _standing(record: NodeRecord | None) -> tuple[object, ...]:
    if record is None:
        record = NodeRecord(node_id="")
    return record.schedulable, record.weight, record.schedule_note.reason


def _author(source: LabelSource | None) -> str:
    """Returns who set a label: detection, configuration, or the user id on that machine."""
    if source is None:
        return "detection"
    if source.uid == UNKNOWN_USER:
        return "unknown user"
    return "configuration" if source.uid == CONFIGURED else f"uid {source.uid}"
