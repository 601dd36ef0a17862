"""Logs each change of another node as one line with a constant event name. `roster` calls it.

When a thousand nodes change at once (a cut cable, an attack), the log must not fill the disk. So at most
`MAX_LINES_PER_WINDOW` lines of each event are written in `WINDOW_SECONDS`, followed by one line with the number of
omitted lines.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from itertools import islice

import trio

from ...capabilities.support.phrases import join_truncated, short_id
from ...gossip.values.effects import ChangeKind
from ...placement.nodes.node_record import NodeRecord
from ..log import Log
from ..node.sections import CONFIGURED, UNKNOWN_USER, LabelSource
from .subscriptions import changed_labels

log: Log = Log("shoal.cluster")

# Limit of lines for each event name in one window, so that a mass failure does not fill the disk.
MAX_LINES_PER_WINDOW = 20
WINDOW_SECONDS = 10.0
# Limit of label keys in one line, so that the line stays readable.
_SHOWN_LABELS = 20
# Limit of accusers in one line, so that the line stays readable.
_SHOWN_ACCUSERS = 4


class RateLimitedLog:
    """Rate limit for log lines: `MAX_LINES_PER_WINDOW` for each event name. `clock`: returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        # event -> start of its window, lines written, lines omitted
        self._windows: dict[str, tuple[float, int, int]] = {}
        self._has_omitted = trio.Event()

    def admit_line(self, event: str) -> bool:
        """Returns True if one more line of this event may be written, and counts it."""
        now = self._clock()
        began, written, omitted = self._windows.get(event, (now, 0, 0))
        if now - began >= WINDOW_SECONDS:
            self._log_suppressed_count(event, omitted)
            began, written, omitted = now, 0, 0
        allowed = written < MAX_LINES_PER_WINDOW
        self._windows[event] = (began, written + allowed, omitted + (not allowed))
        if not allowed:
            self._has_omitted.set()
        return allowed

    def info(self, event: str, **fields: object) -> None:
        if self.admit_line(event):
            log.info(event, **fields)

    def warning(self, event: str, **fields: object) -> None:
        if self.admit_line(event):
            log.warning(event, **fields)

    def log_suppressed_counts(self) -> None:
        """Logs the number of omitted lines for each window that has ended."""
        now = self._clock()
        for event, (began, _, omitted) in list(self._windows.items()):
            if now - began >= WINDOW_SECONDS:
                del self._windows[event]
                self._log_suppressed_count(event, omitted)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Logs the number of omitted lines soon after each window, even without a new event."""
        while True:
            await self._has_omitted.wait()
            self._has_omitted = trio.Event()
            await trio.sleep(WINDOW_SECONDS)
            self.log_suppressed_counts()

    def _log_suppressed_count(self, event: str, omitted: int) -> None:
        if omitted:
            log.warning("log.suppressed", of=event, lines=omitted, seconds=int(WINDOW_SECONDS))


class ClusterLog:
    """Logs the changes of other nodes, and this node's refutations. `audit` logs this node's other changes."""

    def __init__(self) -> None:
        self._log = RateLimitedLog()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        await self._log.run()

    def log_membership_change(
        self, kind: ChangeKind, before: NodeRecord | None, record: NodeRecord, accusers: Iterable[str]
    ) -> None:
        """Logs a change of a node's state or address. `accusers`: names of the nodes whose probes failed."""
        # An unreachable node refutes a suspicion every second; `node.unreachable` is logged instead.
        if record.unreachable and kind in (ChangeKind.SUSPECTED, ChangeKind.REFUTED):
            return
        moved = {} if before is None or before.addr == record.addr else {"before": before.addr}
        match kind:
            case ChangeKind.JOINED:
                self._log.info("node.joined", **_node_log_fields(record), state=str(record.state))
            case ChangeKind.SUSPECTED:
                by = ", ".join(islice(accusers, _SHOWN_ACCUSERS))
                self._log.info("node.suspected", **_node_log_fields(record), **({"by": by} if by else {}))
            case ChangeKind.REFUTED:
                self._log.info("node.refuted", **_node_log_fields(record), incarnation=record.incarnation)
            case ChangeKind.FAILED:
                self._log.warning("node.failed", **_node_log_fields(record))
            case ChangeKind.LEFT:
                self._log.info("node.left", **_node_log_fields(record))
            case ChangeKind.REPLACED:
                self._log.info("node.replaced", **_node_log_fields(record), **moved, generation=record.generation)
            case ChangeKind.ADDRESS if moved:  # after a restart, `node.replaced` has logged the address
                self._log.info("node.moved", **_node_log_fields(record), **moved)
            case ChangeKind.UDP_BROKEN | ChangeKind.UDP_WORKS:
                self._log_udp_state(record)
            case _:
                pass

    def log_invalid_name(self, node_id: str, name: str) -> None:
        self._log.warning(
            "node.bad_name", node=node_id, name=name, hint="the node is shown by its id; correct its node.name"
        )

    def log_name_conflict(self, record: NodeRecord, other: NodeRecord) -> None:
        self._log.warning(
            "node.name_conflict", **_node_log_fields(record), other=other.node_id, other_address=other.addr
        )

    def log_forgotten_node(self, node_id: str, before: NodeRecord | None) -> None:
        self._log.info("node.forgotten", **(_node_log_fields(before) if before is not None else {"node": node_id}))

    def _log_udp_state(self, record: NodeRecord) -> None:
        if record.udp_broken:
            hint = "the node answers by TCP, so a firewall probably drops UDP to it"
            self._log.warning("node.udp_broken", **_node_log_fields(record), hint=hint)
        else:
            self._log.info("node.udp_works", **_node_log_fields(record))

    def log_record_changes(
        self, before: NodeRecord | None, record: NodeRecord, sources: Mapping[str, LabelSource]
    ) -> None:
        """Logs a change of schedule, labels or reachability; other sections are not logged.

        `sources`: the author of each operator label, also of a removed one.
        """
        keys = changed_labels(before, record)
        # Schedule and reachability are unknown after a restart, until the new run publishes them. That is no change.
        if before is None or before.generation != record.generation:
            before = NodeRecord(node_id="")
        if _schedule_comparison_key(before) != _schedule_comparison_key(record):
            reason = {"reason": record.schedule_note.reason} if record.schedule_note.reason else {}
            schedule = {"schedule": str(record.schedulable), "weight": record.weight}
            self._log.info("node.schedule", **_node_log_fields(record), **schedule, **reason)
        if record.unreachable and not before.unreachable:
            self._log.warning(
                "node.unreachable",
                **_node_log_fields(record),
                hint="the node reports that other nodes cannot reach its address",
            )
        elif before.unreachable and not record.unreachable:
            self._log.info("node.reachable", **_node_log_fields(record))
        if keys:
            authors = {_describe_label_author(sources.get(key)) for key in keys}
            labels = join_truncated(keys[:_SHOWN_LABELS], len(keys))
            self._log.info("node.labels", **_node_log_fields(record), labels=labels, set_by=", ".join(sorted(authors)))


def _node_log_fields(record: NodeRecord) -> dict[str, str]:
    return {"node": record.node_id, "name": record.name or short_id(record.node_id), "address": record.addr}


def _schedule_comparison_key(record: NodeRecord) -> tuple[object, ...]:
    return record.schedulable, record.weight, record.schedule_note.reason


def _describe_label_author(source: LabelSource | None) -> str:
    """Returns who set a label: detection, configuration, or the user id on that machine."""
    if source is None:
        return "detection"
    if source.uid == UNKNOWN_USER:
        return "unknown user"
    return "configuration" if source.uid == CONFIGURED else f"uid {source.uid}"
