"""Converts responses to the format that clients of shoal's first release expect.

The first release omitted fields with unknown values, and its command line refuses a null in their place. Later releases
send null, so that a response always has the same fields. Both speak protocol version 1, so the old client can be
recognised only by the fields of its requests.

The module `connection` applies the conversion for those clients only.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...protocol.frames import Answer

# Maps an API call to the arguments that clients of shoal's first release always sent with it. These arguments help to
# recognise such a client. Only calls whose response format has changed since then are listed.
_ARGUMENTS_ALWAYS_SENT = {
    "members": {"labels"},
    "show": {"node"},
    "find": {"requirement", "labels", "explain"},
    "place": {"task", "explain"},
    "watch": {"labels", "vitals", "credit"},
}
# The top-level fields of a response that shoal's first release omitted when their value was null.
_OPTIONAL_RESPONSE_FIELDS = ("explanation", "node", "other")
# The fields of a node that shoal's first release omitted when their value was null.
_OPTIONAL_NODE_FIELDS = ("error", "labels", "vitals", "vitals_age_ms", "devices", "engines", "warnings")
# In a list of nodes, shoal's first release omitted these fields when they had these default values.
_OMITTED_NODE_DEFAULTS = (("here", False), ("schedulable", "yes"), ("udp_broken", False))


def is_from_first_release(message: Mapping[str, Any]) -> bool:
    """Returns True if a request seems to come from a client of shoal's first release, which needs the old format.

    Requests carry no client version, so this is a heuristic. Later releases always send the field `compact`. A request
    without that field comes from the first release or from a hand-written client.

    Two habits identify the first release. It sent arguments even if they had their default values. It also sent
    `deadline_ms` with read-only queries, where a deadline has no effect.
    """
    if "compact" in message:
        return False
    always_sent = _ARGUMENTS_ALWAYS_SENT.get(message["call"])
    args = message.get("args")
    if always_sent is None or args is None or not hasattr(args, "keys") or not always_sent <= args.keys():
        return False
    if message["call"] == "watch":
        # For the streaming call `watch`, the old client sent exactly these arguments, and always a flow-control window
        # of 64.
        return args.keys() == always_sent and args["credit"] == 64
    return "deadline_ms" in message


def to_first_release_format(response: Answer) -> Answer:
    """Returns a response, or one page of it, without the null fields that shoal's first release did not send."""
    response = _without_null_fields(response, _OPTIONAL_RESPONSE_FIELDS)
    if "nodes" in response:
        response["nodes"] = list(map(_node_to_first_release_format, response["nodes"]))
    return response | {
        name: _node_to_first_release_format(response[name]) for name in ("node", "other") if name in response
    }


def _node_to_first_release_format(row: Answer) -> Answer:
    """Returns a node's dict without the fields that shoal's first release omitted."""
    # The first release omitted more fields from a node in a list than from a single node's details. Only a single
    # node's details have the field `engines`, so that field shows which case this is.
    is_detailed = "engines" in row
    omitted_defaults = () if is_detailed else _OMITTED_NODE_DEFAULTS
    if not is_detailed:
        row = {name: value for name, value in row.items() if name != "devices"}
    row = _without_null_fields(row, _OPTIONAL_NODE_FIELDS)
    row = {name: value for name, value in row.items() if (name, value) not in omitted_defaults}

    # Drop all nulls from the nested dicts.
    row |= {name: _without_null_fields(row[name]) for name in ("vitals", "engines") if name in row}
    if "devices" in row:
        row["devices"] = list(map(_without_null_fields, row["devices"]))
    if "engines" in row:
        row["engines"]["models"] = list(map(_without_null_fields, row["engines"]["models"]))
    return row


def _without_null_fields(fields: Answer, names: tuple[str, ...] | None = None) -> Answer:
    """Returns a copy of `fields` without null values. If `names` is given, only nulls under those keys are dropped."""
    return {name: value for name, value in fields.items() if value is not None or (names and name not in names)}
