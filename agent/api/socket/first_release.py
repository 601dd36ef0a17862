"""Answers in the form that clients of the first release read. `connection` uses it for these clients alone.

That release left out what is unknown, and its command line refuses a null in its place. Later releases send null, so
that an answer always has the same fields. Both speak protocol 1, so a request's own form has to tell them apart.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...protocol.frames import Answer

# The calls whose answer has changed its form, with the arguments that this client always sent.
_ALWAYS_SENT = {
    "members": {"labels"},
    "show": {"node"},
    "find": {"requirement", "labels", "explain"},
    "place": {"task", "explain"},
    "watch": {"labels", "vitals", "credit"},
}
# The fields that were absent when they had no value: of an answer, and of a node.
_OF_ANSWER = ("explanation", "node", "other")
_OF_NODE = ("error", "labels", "vitals", "vitals_age_ms", "devices", "engines", "warnings")
# The values that a node in a list did not state.
_USUAL = (("here", False), ("schedulable", "yes"), ("udp_broken", False))


def is_from_first_release(message: Mapping[str, Any]) -> bool:
    """Returns True for a request in the form of that client, to a call whose answer has changed.

    It has no `compact`, which later clients always send. Hand-written clients may lack that too. But they have no
    reason to spell out default arguments, and to give a query a deadline, which it ignores.
    """
    if "compact" in message:
        return False
    always, args = _ALWAYS_SENT.get(message["call"]), message.get("args")
    if always is None or args is None or not hasattr(args, "keys") or not always <= args.keys():
        return False
    return args.keys() == always and args["credit"] == 64 if message["call"] == "watch" else "deadline_ms" in message


def without_unknowns(answer: Answer) -> Answer:
    """Returns an answer, or one part of it, without the nulls that the first release did not send."""
    answer = _known(answer, _OF_ANSWER)
    if "nodes" in answer:
        answer["nodes"] = list(map(_node, answer["nodes"]))
    return answer | {name: _node(answer[name]) for name in ("node", "other") if name in answer}


def _node(row: Answer) -> Answer:
    is_detailed = "engines" in row
    usual = () if is_detailed else _USUAL
    row = row if is_detailed else {name: value for name, value in row.items() if name != "devices"}
    row = {name: value for name, value in _known(row, _OF_NODE).items() if (name, value) not in usual}
    row |= {name: _known(row[name]) for name in ("vitals", "engines") if name in row}
    if "devices" in row:
        row["devices"] = list(map(_known, row["devices"]))
    if "engines" in row:
        row["engines"]["models"] = list(map(_known, row["engines"]["models"]))
    return row


def _known(fields: Answer, names: tuple[str, ...] | None = None) -> Answer:
    """Returns a copy without the nulls of these fields, or of all."""
    return {name: value for name, value in fields.items() if value is not None or (names and name not in names)}
