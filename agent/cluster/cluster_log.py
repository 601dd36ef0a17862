"""Logs each change of another node as one line with a constant event name. The module `roster` reports the changes.

The log must not fill the disk when a thousand nodes change at once, as after a cut cable or in an attack. So at most
`MAX_LINES_PER_WINDOW` lines with the same event name are written in `WINDOW_SECONDS`. One further line then gives the
number of suppressed lines.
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
from .subscriptions import changed_label_keys

log: Log = Log("shoal.cluster")

# Maximum number of log lines with the same event name in one rate-limit window, so that a mass failure does not fill
# the disk.
MAX_LINES_PER_WINDOW = 20
WINDOW_SECONDS = 10.0
# Maximum number of label keys in one log line, so that the line stays readable.
_MAX_LABELS_SHOWN = 20
# Maximum number of nodes that one log line names as suspecting a member, so that the line stays readable.
_MAX_ACCUSERS_SHOWN = 4


class RateLimitedLog:
    """A logger that writes at most `MAX_LINES_PER_WINDOW` lines for each event name in each time window."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        # Maps each event name to the start time of its rate-limit window, and the numbers of lines written and
        # suppressed in that window.
        self._windows: dict[str, tuple[float, int, int]] = {}
        self._line_was_suppressed = trio.Event()

    def count_line_and_check_limit(self, event: str) -> bool:
        """Returns True if the rate limit allows another log line for this event.

        The line is counted either way, as written or as suppressed.
        """
        now = self._clock()
        window_start, written, suppressed = self._windows.get(event, (now, 0, 0))
        if now - window_start >= WINDOW_SECONDS:
            self._log_suppressed_count(event, suppressed)
            window_start, written, suppressed = now, 0, 0
        if written < MAX_LINES_PER_WINDOW:
            self._windows[event] = (window_start, written + 1, suppressed)
            return True
        self._windows[event] = (window_start, written, suppressed + 1)
        self._line_was_suppressed.set()
        return False

    def info(self, event: str, **fields: object) -> None:
        if self.count_line_and_check_limit(event):
            log.info(event, **fields)

    def warning(self, event: str, **fields: object) -> None:
        if self.count_line_and_check_limit(event):
            log.warning(event, **fields)

    def log_suppressed_counts(self) -> None:
        """Logs how many lines were suppressed in each rate-limit window that has ended."""
        now = self._clock()
        for event, (window_start, _, suppressed) in list(self._windows.items()):
            if now - window_start >= WINDOW_SECONDS:
                del self._windows[event]
                self._log_suppressed_count(event, suppressed)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Logs the number of suppressed lines soon after each rate-limit window ends, even if no new event occurs."""
        while True:
            await self._line_was_suppressed.wait()
            self._line_was_suppressed = trio.Event()
            await trio.sleep(WINDOW_SECONDS)
            self.log_suppressed_counts()

    def _log_suppressed_count(self, event: str, suppressed_lines: int) -> None:
        if suppressed_lines:
            log.warning("log.suppressed", of=event, lines=suppressed_lines, seconds=int(WINDOW_SECONDS))


class ClusterLog:
    """Writes a log line when another node joins, fails, leaves or otherwise changes.

    One event of the local node is logged here too: its SWIM refutation, when other nodes wrongly suspect that it has
    failed. The module `audit` logs the local node's other changes.
    """

    def __init__(self) -> None:
        self._log = RateLimitedLog()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        await self._log.run()

    def log_membership_change(
        self, kind: ChangeKind, previous_record: NodeRecord | None, record: NodeRecord, accusers: Iterable[str]
    ) -> None:
        """Writes a log line, such as `node.joined` or `node.failed`, for a change of a node's SWIM state or address.

        `accusers` are the names of the nodes that suspect the changed node because their probes failed.
        """
        # A node that others cannot reach is suspected of failure every second, and refutes each suspicion. Do not log
        # this cycle. The event `node.unreachable` reports the problem instead.
        if record.unreachable and kind in (ChangeKind.SUSPECTED, ChangeKind.REFUTED):
            return
        old_address_field: dict[str, str] = {}
        if previous_record is not None and previous_record.addr != record.addr:
            old_address_field = {"before": previous_record.addr}
        match kind:
            case ChangeKind.JOINED:
                self._log.info("node.joined", **_node_log_fields(record), state=str(record.state))
            case ChangeKind.SUSPECTED:
                accuser_names = ", ".join(islice(accusers, _MAX_ACCUSERS_SHOWN))
                accusers_field = {"by": accuser_names} if accuser_names else {}
                self._log.info("node.suspected", **_node_log_fields(record), **accusers_field)
            case ChangeKind.REFUTED:
                self._log.info("node.refuted", **_node_log_fields(record), incarnation=record.incarnation)
            case ChangeKind.FAILED:
                self._log.warning("node.failed", **_node_log_fields(record))
            case ChangeKind.LEFT:
                self._log.info("node.left", **_node_log_fields(record))
            case ChangeKind.REPLACED:
                self._log.info(
                    "node.replaced", **_node_log_fields(record), **old_address_field, generation=record.generation
                )
            # Log a move only if the address differs from the previous record. When a node restarts at a new address,
            # the log line for the restart has already reported the move.
            case ChangeKind.ADDRESS if old_address_field:
                self._log.info("node.moved", **_node_log_fields(record), **old_address_field)
            case ChangeKind.UDP_BROKEN | ChangeKind.UDP_WORKS:
                self._log_udp_reachability(record)
            case _:
                pass

    def log_invalid_name(self, node_id: str, name: str) -> None:
        self._log.warning(
            "node.bad_name", node=node_id, name=name, hint="the node is shown by its id; correct its node.name"
        )

    def log_name_conflict(self, record: NodeRecord, other_record: NodeRecord) -> None:
        self._log.warning(
            "node.name_conflict",
            **_node_log_fields(record),
            other=other_record.node_id,
            other_address=other_record.addr,
        )

    def log_forgotten_node(self, node_id: str, last_record: NodeRecord | None) -> None:
        self._log.info(
            "node.forgotten", **(_node_log_fields(last_record) if last_record is not None else {"node": node_id})
        )

    def _log_udp_reachability(self, record: NodeRecord) -> None:
        if record.udp_broken:
            hint = "the node answers by TCP, so a firewall probably drops UDP to it"
            self._log.warning("node.udp_broken", **_node_log_fields(record), hint=hint)
        else:
            self._log.info("node.udp_works", **_node_log_fields(record))

    def log_record_changes(
        self, previous: NodeRecord | None, record: NodeRecord, label_sources: Mapping[str, LabelSource]
    ) -> None:
        """Compares a node's old and new record, and logs changes of its cordon, drain, weight, reachability and labels.

        `label_sources` says who set each operator-defined label, including labels that have just been removed.
        """
        changed_keys = changed_label_keys(previous, record)
        # When a node's agent restarts (its `generation` changes), its cordon state and reachability are reset until
        # gossip delivers them again. To avoid logging that reset as a change, compare a restarted node, like a new
        # node, with an empty record.
        if previous is None or previous.generation != record.generation:
            previous = NodeRecord(node_id="")

        if _scheduling_fields_to_compare(previous) != _scheduling_fields_to_compare(record):
            schedule_fields = {"schedule": str(record.schedulable), "weight": record.weight}
            reason_field = {"reason": record.schedule_note.reason} if record.schedule_note.reason else {}
            self._log.info("node.schedule", **_node_log_fields(record), **schedule_fields, **reason_field)

        if record.unreachable and not previous.unreachable:
            hint = "the node reports that other nodes cannot reach its address"
            self._log.warning("node.unreachable", **_node_log_fields(record), hint=hint)
        elif previous.unreachable and not record.unreachable:
            self._log.info("node.reachable", **_node_log_fields(record))

        if changed_keys:
            authors = {_describe_who_set_label(label_sources.get(key)) for key in changed_keys}
            labels = join_truncated(changed_keys[:_MAX_LABELS_SHOWN], len(changed_keys))
            self._log.info("node.labels", **_node_log_fields(record), labels=labels, set_by=", ".join(sorted(authors)))


def _node_log_fields(record: NodeRecord) -> dict[str, str]:
    return {"node": record.node_id, "name": record.name or short_id(record.node_id), "address": record.addr}


def _scheduling_fields_to_compare(record: NodeRecord) -> tuple[object, ...]:
    return record.schedulable, record.weight, record.schedule_note.reason


def _describe_who_set_label(source: LabelSource | None) -> str:
    """Returns who set a label: hardware detection, the configuration, or a user id on the label's node."""
    if source is None:
        return "detection"
    if source.uid == UNKNOWN_USER:
        return "unknown user"
    return "configuration" if source.uid == CONFIGURED else f"uid {source.uid}"
