"""The command `shoal watch`, which prints changes in the cluster as they happen, with old and new values.

An event from the agent is either a snapshot of all nodes, which has the key `nodes`, or a change of one node.
`shoal top` uses the same formatting for its list of events.
"""

from __future__ import annotations

import argparse
import sys
import time

from ....capabilities.support.phrases import join_truncated
from .. import output
from ..columns import format_cordon_state
from ..command import FORMATS, command, create_agent_client
from ..output import TableRow
from ..parser import flag

# Maximum number of label changes shown in one line. A driver update can change so many labels that the line would be
# unreadable.
_MAX_LABEL_CHANGES_SHOWN = 8


@command(flag("--vitals", "also show changes of load and free memory"), formats=FORMATS)
def watch(options: argparse.Namespace) -> None:
    """Prints changes in the cluster as they happen, until the user interrupts the command."""
    output_format = options.output
    formatter = ClusterEventFormatter(painted=output.should_use_colour())
    for event in create_agent_client(options).events(labels=output_format != "name", vitals=options.vitals):
        if output_format in ("json", "jsonl"):
            output.write_json(event, indent=None)
        elif output_format == "name":
            output.write_shell_safe_names(_nodes_in_event(event))
        else:
            output.write_lines(*formatter.record_and_format_event(event))
        sys.stdout.flush()


class ClusterEventFormatter:
    """Formats cluster events as lines of text, and remembers the last known state of each node.

    An event contains only a node's new state, so the old values that a line shows come from the remembered state.
    """

    def __init__(self, *, painted: bool) -> None:
        self._uses_colour = painted
        self._nodes_by_id: dict[str, TableRow] = {}

    def record_and_format_event(self, event: TableRow) -> list[str]:
        """Updates the remembered node states from an event, and returns the lines to print for the event.

        A change of one node gives one line. A snapshot of the cluster gives one line for each node.
        """
        is_snapshot = "nodes" in event
        if is_snapshot:
            self._nodes_by_id = {node["node_id"]: node for node in event["nodes"]}
            return [self._format_event_line(event, node, "") for node in event["nodes"]]

        old_node = self._nodes_by_id.pop(event["node_id"], None)
        new_node = event.get("node")
        change_text = ""
        if new_node is not None:
            self._nodes_by_id[event["node_id"]] = new_node
            change_text = _describe_node_change(event, old_node or {}, new_node)
        shown_node = new_node or old_node or {"node_id": event["node_id"]}
        return [self._format_event_line(event, shown_node, change_text)]

    def _format_event_line(self, event: TableRow, node: TableRow, detail: str) -> str:
        timestamp = time.strftime("%H:%M:%S", time.localtime(event.get("at")))
        event_type = output.to_printable(f"{event['event']:<10}")
        cells = (f"{output.node_name(node):<20}", f"{node.get('state', ''):<8}", f"{node.get('addr', ''):<21}", detail)
        node_text = output.to_printable("  ".join(cells).rstrip())
        return f"{timestamp}  {output.colour_node_state(event_type) if self._uses_colour else event_type}  {node_text}"


def _describe_node_change(event: TableRow, old_node: TableRow, new_node: TableRow) -> str:
    """Describes in one line what an event changed about a node.

    `old_node` is the node's state before the event, and is empty if that state is unknown.
    """
    kind = event["event"]
    if kind == "record":
        return _describe_name_and_label_changes(old_node, new_node)
    if kind == "vitals":
        return f"load {output.format_load_average(new_node)}, {output.format_available_memory(new_node)} free"
    if kind in ("load", "claim-lost"):
        return output.to_printable(event.get("detail") or "")
    if kind == "schedule":
        return _describe_scheduling_change(old_node, new_node)
    if kind == "address":
        return f"was {old_node.get('addr', 'unknown')}"
    if kind == "replaced":
        return f"generation {old_node.get('generation', 'unknown')} -> {new_node['generation']}"
    if kind == "name-conflict" and (other := event["other"]):
        return f"{new_node['node_id'][:8]} has the same name as {other['node_id'][:8]} at {other['addr']}"
    return ""


def _describe_scheduling_change(old_node: TableRow, new_node: TableRow) -> str:
    """Describes a change in whether a node takes new work, or in its weight, as `old -> new`."""
    old_weight = old_node.get("weight", new_node["weight"])
    weight = f"weight {old_weight} -> {new_node['weight']}" if old_weight != new_node["weight"] else ""
    if old_node.get("schedulable") == new_node["schedulable"] and weight:
        return weight
    detail = f"schedulable {old_node.get('schedulable', 'unknown')} -> {format_cordon_state(new_node)}"
    return f"{detail}, {weight}" if weight else detail


def _describe_name_and_label_changes(old_node: TableRow, new_node: TableRow) -> str:
    """Describes the changes to a node's name and labels. If the old labels are unknown, only counts the labels."""
    if new_node["error"] is not None:
        return f"record unreadable: {new_node['error']}"
    old_labels = output.get_node_labels(old_node)
    new_labels = output.get_node_labels(new_node)
    if old_node.get("labels") is None:
        return f"{len(new_labels)} labels"
    changes: list[str] = []
    if old_node["name"] not in ("", new_node["name"]):
        changes.append(f"name {old_node['name']} -> {new_node['name']}")
    changes += [
        _format_label_change(key, old_labels, new_labels)
        for key in sorted({**old_labels, **new_labels})
        if _differs_in_value_or_type(old_labels.get(key), new_labels.get(key))
    ]
    return join_truncated(changes[:_MAX_LABEL_CHANGES_SHOWN], len(changes))


def _differs_in_value_or_type(old: object, new: object) -> bool:
    """Returns True if two label values differ in value or in type, so that `True` and `1` count as different."""
    return old != new or type(old) is not type(new)


def _format_label_change(key: str, old_labels: TableRow, new_labels: TableRow) -> str:
    if key not in new_labels:
        return f"-{key}"
    if key not in old_labels:
        return f"+{key}={output.to_printable(new_labels[key])}"
    return f"{key} {output.to_printable(old_labels[key])} -> {output.to_printable(new_labels[key])}"


def _nodes_in_event(event: TableRow) -> list[TableRow]:
    """Returns the nodes that an event is about: all nodes of a snapshot, or else the one node that changed."""
    return event["nodes"] if "nodes" in event else [event.get("node") or {"node_id": event["node_id"]}]
