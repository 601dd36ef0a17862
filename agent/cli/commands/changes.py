"""Commands that change something: join, leave, forget, cordon, drain, weight, labels, reload."""

from __future__ import annotations

import argparse

from ....capabilities.values.errors import nearest
from ...config.label_text import small_amount
from ...errors import NoMatch, Partial, Refused, UnknownNode, UsageError
from .. import output
from ..command import (
    FORMATS,
    Parser,
    Subcommand,
    agent,
    ask,
    between,
    by_key,
    duration,
    label,
    nothing,
)
from ..text import by_count

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from typing import Any


_LABEL_COLUMNS: Sequence[output.Column] = (
    ("KEY", lambda row: row["name"]),
    ("TYPE", lambda row: output.value_type(row["value"])),
    ("VALUE", lambda row: row["value"]),
    ("SOURCE", lambda row: output.source(row.get("source"))),
)
# Timeout in seconds for `shoal leave`. Announcing the leave takes 2 s.
_LEAVE_S = 10.0


def join(options: argparse.Namespace) -> int:
    answer = ask(options, "join", addresses=options.address)
    text = f"{answer['answered']} of {answer['asked']} addresses answered"
    output.write_outcome(options.output, answer, text)
    return 0 if answer["answered"] == answer["asked"] else Partial.exit_code


def leave(options: argparse.Namespace) -> int:
    agent(options).leave(_LEAVE_S)
    output.write_outcome(options.output, {"left": True}, "left the cluster; the agent stops")
    return 0


def forget(options: argparse.Namespace) -> int:
    if options.all_dead:
        return _forget_dead(options)
    if options.node is None:
        raise UsageError("no node was given", hint="name a node, or use --all-dead")
    answer = agent(options).forget(options.node)
    text = f"{output.plain(answer['name'] or answer['node_id'])} is forgotten"
    output.write_outcome(options.output, answer, text)
    return 0


def _forget_dead(options: argparse.Namespace) -> int:
    """Forgets all dead nodes.

    Raises Partial if the agent could not forget some nodes, for example because a node came back.
    """
    if options.node is not None:
        raise UsageError("give a node or --all-dead, not both")
    shoal = agent(options)
    dead = shoal.call("members", {"labels": False, "states": ["dead"]})["nodes"]
    forgotten: list[dict[str, Any]] = []
    refused: list[str] = []
    for row in dead:
        try:
            forgotten.append(shoal.forget(row["node_id"]))
        except (NoMatch, Refused, UnknownNode) as error:
            refused.append(error.message)
    names = ", ".join(output.plain(answer["name"] or answer["node_id"]) for answer in forgotten)
    text = f"{names} {by_count(len(forgotten), 'is', 'are')} forgotten" if forgotten else "no node is dead"
    output.write_outcome(options.output, {"forgotten": forgotten}, text)
    if refused:
        raise Partial(f"not forgotten: {'; '.join(refused)}")
    return 0


def cordon(options: argparse.Namespace) -> int:
    return _scheduled(options, "cordon", "is cordoned: it gets no new work")


def drain(options: argparse.Namespace) -> int:
    return _scheduled(options, "drain", "is draining: it gets no new work, and running work should end")


def uncordon(options: argparse.Namespace) -> int:
    return _scheduled(options, "uncordon", "takes new work")


def weight(options: argparse.Namespace) -> int:
    effect = f"has the weight {options.weight}" + ("" if options.weight else ": it gets no new work")
    return _scheduled(options, "weight", effect, weight=options.weight)


def _scheduled(options: argparse.Namespace, call: str, effect: str, **args: int) -> int:
    deadline: float | None = getattr(options, "deadline", None)
    deadline_s = None if deadline is None else int(deadline)
    answer = ask(options, call, **args, node=options.node, reason=options.reason, deadline_s=deadline_s)
    already = "" if answer["changed"] else ", as before"
    left = answer.get("deadline_s")
    within = f", {output.age(left * 1000)} left" if call != "weight" and left is not None and left > 0 else ""
    if call == "uncordon" and not answer["weight"]:
        effect = "would take new work, but has the weight 0"
    text = f"{output.plain(answer['name'] or answer['node_id'])} {effect}{within}{already}"
    output.write_outcome(options.output, answer, text)
    return 0


def labels_list(options: argparse.Namespace) -> int:
    answer = _every_label(options) if options.all else agent(options).call("labels_list")
    sources: dict[str, Any] = answer.get("sources") or {}
    labels: dict[str, Any] = answer["labels"]
    rows = [{"name": key, "value": value, "source": sources.get(key)} for key, value in labels.items()]
    output.write_rows(answer, rows, options.output, _LABEL_COLUMNS)
    return 0


def _every_label(options: argparse.Namespace) -> dict[str, Any]:
    """Returns all labels, also detected ones, in the form of the call `labels_list`."""
    node = agent(options).call("show")["node"]
    return {"labels": node["labels"] or {}, "sources": node["label_sources"]}


def labels_set(options: argparse.Namespace) -> int:
    given = by_key(options.label)
    agent(options).set_labels(given)
    output.warn(*filter(None, (small_amount(key, value) for key, value in given.items())))
    output.write_outcome(options.output, {"set": given})
    return 0


def labels_unset(options: argparse.Namespace) -> int:
    """Removes labels. Raises Partial if some of the labels were not set, and NoMatch if none was set."""
    shoal = agent(options)
    unset = shoal.unset_labels(options.key)
    missing = [key for key in options.key if key not in unset]
    if not missing:
        output.write_outcome(options.output, {"unset": sorted(unset)})
        return 0
    close = nearest(missing[0], shoal.labels_list())
    hint = f"did you mean {close}?" if close else "shoal labels list shows the labels that are set"
    raise (Partial if unset else NoMatch)(f"these labels were not set: {', '.join(missing)}", hint=hint)


def reload(options: argparse.Namespace) -> int:
    """Makes the agent reload. Prints changes to stdout; prints warnings and settings that need a restart to stderr."""
    answer = agent(options).reload()
    lines = [output.plain(line) for line in _changes(answer)] or ["nothing changed"]
    output.write_outcome(options.output, answer, *lines)
    output.warn_of(answer)
    if answer["needs_restart"]:
        output.warn(f"these changed settings take effect only after a restart: {', '.join(answer['needs_restart'])}")
    return 0


def _changes(answer: dict[str, Any]) -> Iterator[str]:
    for key, value in sorted(answer["added"].items()):
        yield f"+ {key} = {output.plain(value)}"
    for key, value in sorted(answer["removed"].items()):
        yield f"- {key} = {output.plain(value)}"
    for key, (before, after) in sorted(answer["changed"].items()):
        kinds = output.value_type(before), output.value_type(after)
        was = output.plain(before) if kinds[0] == kinds[1] else f"{output.plain(before)}, {kinds[0]}, now {kinds[1]}"
        yield f"~ {key} = {output.plain(after)} (was {was})"
    if answer["devices_changed"]:
        yield "~ devices"


def _addresses(parser: Parser) -> None:
    parser.add_argument("address", nargs="+", help="host, or host:port, of a node of the cluster")


def _node(parser: Parser) -> None:
    parser.add_argument("node", nargs="?", help="name, id or id prefix of a dead or left node")
    parser.add_argument("--all-dead", action="store_true", help="forget all dead nodes, but not the nodes that left")


def _labels_list_arguments(parser: Parser) -> None:
    parser.add_argument("--all", action="store_true", help="also list the detected labels")


def _pairs(parser: Parser) -> None:
    parser.add_argument(
        "label",
        nargs="+",
        type=label,
        metavar="KEY=VALUE",
        help=(
            "label to set; true and false are Bool, whole numbers are Int, anything else"
            " (also 007) is Str; quotes force Str: rack='\"7\"'"
        ),
    )


def _keys(parser: Parser) -> None:
    parser.add_argument("key", nargs="+", help="key of the label to remove")


def _own_node(parser: Parser) -> None:
    parser.add_argument(
        "node",
        nargs="?",
        help="node to change; other nodes can be changed only in an encrypted cluster [default: this node]",
    )
    parser.add_argument(
        "--reason", metavar="TEXT", help="reason for the change; appears in members -o wide, show and explanations"
    )


def _cordon_arguments(parser: Parser) -> None:
    _own_node(parser)
    parser.add_argument(
        "--deadline",
        type=duration,
        metavar="TIME",
        help="planned duration, such as 30m or 2d; only shown as a countdown, nothing happens when it ends",
    )


def _weight(parser: Parser) -> None:
    _own_node(parser)
    about = "share of new work compared with equally suitable nodes, 0 to 100"
    parser.add_argument("weight", type=between(0, 100), metavar="WEIGHT", help=about)


COMMANDS = {
    "join": Subcommand(_addresses, join),
    "leave": Subcommand(nothing, leave),
    "forget": Subcommand(_node, forget),
    "reload": Subcommand(nothing, reload),
    "cordon": Subcommand(_cordon_arguments, cordon),
    "uncordon": Subcommand(_own_node, uncordon),
    "drain": Subcommand(_cordon_arguments, drain),
    "weight": Subcommand(_weight, weight),
    "labels list": Subcommand(_labels_list_arguments, labels_list, formats=FORMATS),
    "labels set": Subcommand(_pairs, labels_set),
    "labels unset": Subcommand(_keys, labels_unset),
}
