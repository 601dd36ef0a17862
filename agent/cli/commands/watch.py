"""`shoal watch`: shows changes as they happen, with old and new values."""

from __future__ import annotations

import argparse
import sys
import time

from ....capabilities.support.phrases import join_truncated
from .. import output
from ..columns import schedule_text
from ..command import FORMATS, client, command
from ..output import TableRow
from ..parser import flag

# Limit of changed labels in one line. A driver update can change so many that the line would be unreadable.
_MAX_LABELS = 8


@command(flag("--vitals", "also show changes of load and free memory"), formats=FORMATS)
def watch(options: argparse.Namespace) -> None:
    form = options.output
    last_seen = LastSeen(painted=output.colours())
    for event in client(options).events(labels=form != "name", vitals=options.vitals):
        if form in ("json", "jsonl"):
            output.write_json(event, indent=None)
        elif form == "name":
            output.write_words(_nodes(event))
        else:
            output.write(*last_seen.lines(event))
        sys.stdout.flush()


class LastSeen:
    """The last known state of each node. Events contain only the new state, so the old values come from here."""

    def __init__(self, *, painted: bool) -> None:
        self._painted = painted
        self._rows: dict[str, TableRow] = {}

    def lines(self, event: TableRow) -> list[str]:
        """Remembers an event. Returns one line for a change, or one for each node of a snapshot."""
        if "nodes" in event:
            self._rows = {node["node_id"]: node for node in event["nodes"]}
            return [self._line(event, node, "") for node in event["nodes"]]
        before = self._rows.pop(event["node_id"], None)
        node = event.get("node")
        if node is not None:
            self._rows[event["node_id"]] = node
        detail = "" if node is None else _detail(event, before or {}, node)
        return [self._line(event, node or before or {"node_id": event["node_id"]}, detail)]

    def _line(self, event: TableRow, node: TableRow, detail: str) -> str:
        stamp = time.strftime("%H:%M:%S", time.localtime(event.get("at")))
        word = output.printable(f"{event['event']:<10}")
        cells = (f"{output.node_name(node):<20}", f"{node.get('state', ''):<8}", f"{node.get('addr', ''):<21}", detail)
        rest = output.printable("  ".join(cells).rstrip())
        return f"{stamp}  {output.paint(word) if self._painted else word}  {rest}"


def _detail(event: TableRow, was: TableRow, node: TableRow) -> str:
    """Returns what changed, as one line for people. `was`: the node before the event; empty if unknown."""
    kind = event["event"]
    if kind == "record":
        return _record(was, node)
    if kind == "vitals":
        return f"load {output.load(node)}, {output.free(node)} free"
    if kind in ("load", "claim-lost"):
        return output.printable(event.get("detail") or "")
    if kind == "schedule":
        return _schedule(was, node)
    if kind == "address":
        return f"was {was.get('addr', 'unknown')}"
    if kind == "replaced":
        return f"generation {was.get('generation', 'unknown')} -> {node['generation']}"
    if kind == "name-conflict" and (other := event["other"]):
        return f"{node['node_id'][:8]} has the same name as {other['node_id'][:8]} at {other['addr']}"
    return ""


def _schedule(was: TableRow, node: TableRow) -> str:
    old_weight = was.get("weight", node["weight"])
    weight = f"weight {old_weight} -> {node['weight']}" if old_weight != node["weight"] else ""
    if was.get("schedulable") == node["schedulable"] and weight:
        return weight
    detail = f"schedulable {was.get('schedulable', 'unknown')} -> {schedule_text(node)}"
    return f"{detail}, {weight}" if weight else detail


def _record(was: TableRow, node: TableRow) -> str:
    if node["error"] is not None:
        return f"record unreadable: {node['error']}"
    old, new = output.labels(was), output.labels(node)
    if was.get("labels") is None:
        return f"{len(new)} labels"
    changes = [f"name {was['name']} -> {node['name']}"] if was["name"] not in ("", node["name"]) else []
    changes += [_label(key, old, new) for key in sorted({**old, **new}) if _differs(old.get(key), new.get(key))]
    return join_truncated(changes[:_MAX_LABELS], len(changes))


def _differs(old: object, new: object) -> bool:
    """Returns True if the value or its type changed."""
    return old != new or type(old) is not type(new)


def _label(key: str, old: TableRow, new: TableRow) -> str:
    if key not in new:
        return f"-{key}"
    if key not in old:
        return f"+{key}={output.printable(new[key])}"
    return f"{key} {output.printable(old[key])} -> {output.printable(new[key])}"


def _nodes(event: TableRow) -> list[TableRow]:
    return event["nodes"] if "nodes" in event else [event.get("node") or {"node_id": event["node_id"]}]
