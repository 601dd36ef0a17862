"""Commands that show what the agent knows: status, members, show, wait."""

from __future__ import annotations

import argparse
import sys
import time

from ...config.label_text import label_text
from ...errors import BadRequirement, DeadlinePassed, TryAgain, UnknownNode, Unreachable
from .. import output
from ..columns import MEMBERS_KEYS, STATES, schedule_text
from ..command import FORMATS, Parser, Subcommand, agent, nothing, positive, seconds
from ..listing import LIST_FORMATS, Listing, declare_listing, repeated
from ..text import by_count, counted, escaped, with_caret

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any


# Seconds between two tries while `wait` waits for an agent to start.
_POLL_S = 0.05
# Seconds after which `wait` says what it waits for.
_SILENT_S = 0.25
# Characters that only a requirement can contain, not the name of a node.
_SIGNS = frozenset("=<>!()[],|& ")
_FIRST_FACTS = ("name", "node_id", "addr", "cluster", "generation", "version")


def status(options: argparse.Namespace) -> int:
    answer = agent(options).status()
    if options.output in output.FOR_PROGRAMS:
        output.write_rows(answer, [answer], options.output, ())
    else:
        output.write_pairs(_facts(answer, wide=options.output == "wide"))
        _write_warnings(answer)
    return 0


def members(options: argparse.Namespace) -> int:
    listing = Listing(options, MEMBERS_KEYS)
    names, requirement = _which(options)
    args = {"labels": listing.labels, "states": options.state or [], "nodes": names, "requirement": requirement}
    shoal = agent(options)

    def once() -> int:
        try:
            answer = shoal.call("members", args)
        except BadRequirement as error:
            raise with_caret(error, requirement) from None
        except UnknownNode as error:
            hint = f"if this word is a requirement, use --filter: members --filter {names[0]}"
            raise UnknownNode(error.message, hint=error.hint or hint) from None
        listing.write(answer)
        if not listing.quiet:
            output.warn_of(answer, isolated=answer["isolated"])
        return 0

    return repeated(options, once)


def _which(options: argparse.Namespace) -> tuple[list[str], str]:
    """Returns the names and the requirement in the arguments of `members` and its `--filter`.

    If any word has a character that names cannot contain, all words form a requirement. Compare `members n1 n2`,
    `members region=us-east`.
    """
    words: list[str] = options.which
    wanted: str = options.filter or ""
    if not any(_SIGNS.intersection(word) for word in words):
        return words, wanted
    typed = " ".join(words)
    return [], f"({typed}), ({wanted})" if wanted else typed


def show(options: argparse.Namespace) -> int:
    shoal = agent(options)
    asked: list[dict[str, str]] = [{"node": node} for node in options.nodes] or [{}]
    nodes: list[dict[str, Any]] = [shoal.call("show", args)["node"] for args in asked]
    if options.output in output.FOR_PROGRAMS:
        output.write_rows(nodes[0] if len(nodes) == 1 else {"nodes": nodes}, nodes, options.output, ())
    else:
        for position, node in enumerate(nodes):
            if position:
                output.write("\n")
            _write_node(node)
    return 0


def wait(options: argparse.Namespace) -> int:
    """Waits until enough nodes are alive. Also waits for the local agent, which a script may have just started."""
    until = time.monotonic() + options.timeout
    announced = False
    while True:
        left = until - time.monotonic()
        try:
            timeout = left if announced else min(left, _SILENT_S)
            wanted = {"members": options.members, "requirement": options.matching or ""}
            answer = agent(options).call("wait", wanted, max(timeout, 0.001))
        except (Unreachable, DeadlinePassed) as error:
            is_there = isinstance(error, DeadlinePassed)
            if left <= (_SILENT_S if is_there and not announced else _POLL_S):
                raise (_too_few(options) if is_there else error) from None
            if announced and is_there:
                raise _too_few(options) from None
            if not announced:
                announced = True
                _print_waiting(_wanted(options) if is_there else f"an agent: {error.message}", options.timeout)
            if not is_there:
                time.sleep(_POLL_S)
            continue
        except BadRequirement as error:
            raise with_caret(error, options.matching) from None
        output.write_outcome(options.output, answer, f"{answer['alive']} alive")
        return 0


def _wanted(options: argparse.Namespace) -> str:
    wanted = by_count(options.members, "node", f"{options.members} nodes")
    return wanted + (f" matching {options.matching!r}" if options.matching else "")


def _too_few(options: argparse.Namespace) -> TryAgain:
    few = by_count(options.members, "there is no", "there are fewer than")
    return TryAgain(f"{few} {_wanted(options)} alive after {options.timeout:g} s", hint="shoal members lists all nodes")


def _print_waiting(text: str, most_s: float) -> None:
    """Says on stderr what the command waits for."""
    print(f"shoal: waiting up to {most_s:g} s for {escaped(text)}", file=sys.stderr, flush=True)


def _facts(answer: dict[str, Any], *, wide: bool) -> Iterator[tuple[str, object]]:
    counts = answer.get("members", {})
    for key in _FIRST_FACTS:
        yield key, answer.get(key)
    yield "members", ", ".join(f"{count} {state}" for state, count in counts.items() if count)
    yield "joined", _joined(answer)
    if wide:
        yield "seeds", ", ".join(answer.get("seeds", ()))
    if answer.get("isolated"):
        yield "isolated", "yes: this node hears no other node; its data about them may be out of date"
    if answer.get("unreachable"):
        yield "unreachable", answer["unreachable"]
    if answer.get("missed"):
        yield "missed", f"{_peers(answer['missed'])}: not seen since the start"
    shown = (*_FIRST_FACTS, "members", "joined", "seeds", "isolated", "unreachable", "missed", "warnings")
    rest = {key: value for key, value in answer.items() if key not in shown}
    for key, value in rest.items():
        if hasattr(value, "items"):
            yield from ((f"{key}.{inner}", number) for inner, number in sorted(value.items()) if wide)
        elif type(value).__name__ == "list":
            yield key, ", ".join(map(str, value))
        else:
            yield key, round(value, 1) if isinstance(value, float) else value


def _peers(missed: list[dict[str, Any]]) -> str:
    return ", ".join(f"{peer['name']} at {peer['address']}" if peer.get("name") else peer["address"] for peer in missed)


def _joined(answer: dict[str, Any]) -> str | None:
    """Returns the text of the `joined` line of `shoal status`; None if the agent did not report it."""
    seeds, joined = answer.get("seeds", ()), answer.get("joined")
    if joined is None:
        return None
    if not seeds:
        return "yes, without seeds" if joined else "no, and no seeds to join through"
    count = counted(len(seeds), "seed")
    return f"yes, {count}" if joined else f"no, {count}: {', '.join(seeds)}"


def _summary(node: dict[str, Any]) -> list[tuple[str, object]]:
    """Returns the first lines about a node: identity, state, and anything unusual."""
    facts: list[tuple[str, object]] = [(key, node.get(key)) for key in ("name", "node_id", "addr", "state")]
    facts += [("since", f"{output.age(node['since_ms'])} ago")] if node.get("since_ms") is not None else []
    facts += [("seen", f"{output.age(node['vitals_age_ms'])} ago")] if node.get("vitals_age_ms") is not None else []
    facts += [("schedulable", schedule_text(node))]
    shown = ("weight", "generation", "incarnation", "error")
    facts += [(key, node.get(key)) for key in shown]
    if node.get("udp_broken"):
        facts.append(("udp_broken", "yes: it answers by TCP only; see shoal doctor"))
    if node.get("unreachable"):
        facts.append(("unreachable", "yes: other nodes cannot reach it at its address; run shoal doctor there"))
    if node["gpus_taken"]:
        facts.append(("gpus_taken", ", ".join(map(str, node["gpus_taken"]))))
    if node["network_class"] or node["fast_link"]:
        facts.append(("link", node["network_class"] or "a fast cable"))
    return facts


def _details(node: dict[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    """Returns labels, vitals, devices, engines and models of a node, each with its title."""
    sections: list[tuple[str, dict[str, Any]]] = [
        ("labels", _labels(node)),
        (f"vitals, {output.age(node.get('vitals_age_ms'))} old", node.get("vitals") or {}),
    ]
    sections += [(f"device {position}", device) for position, device in enumerate(node.get("devices") or [], 1)]
    engines: dict[str, Any] = node.get("engines") or {}
    sections += [("engines", {key: value for key, value in engines.items() if key != "models"})]
    sections += [(f"model {position}", model) for position, model in enumerate(engines.get("models") or [], 1)]
    return sections


def _write_node(node: dict[str, Any]) -> None:
    output.write_pairs(_summary(node))
    for title, held in _details(node):
        if held:
            output.write(f"\n{title}")
            output.write_pairs((f"  {key}", value) for key, value in held.items())
    if node.get("labels") is None:
        output.write("\nthe capabilities of this node are not known yet")
    if node.get("here"):
        _write_warnings(node)
    else:
        output.write("\nto see this node's detection warnings, run shoal show, status or detect on that machine")


def _labels(node: dict[str, Any]) -> dict[str, Any]:
    """Returns each label's value as text. Operator labels also show who set them, and any detected value they hide."""
    sources: dict[str, Any] = node.get("label_sources") or {}
    labels: dict[str, Any] = node.get("labels") or {}
    here = bool(node.get("here"))
    return {
        key: label_text(value) + (f"   ({output.source(sources[key], here=here)})" if key in sources else "")
        for key, value in labels.items()
    }


def _write_warnings(answer: dict[str, Any]) -> None:
    """Prints the agent's warnings about its machine."""
    if answer.get("warnings"):
        output.write("\nwarnings")
    for warning in answer.get("warnings") or ():
        output.write(f"  {output.plain(warning)}")


def _members_arguments(parser: Parser) -> None:
    parser.add_argument(
        "which",
        nargs="*",
        metavar="NODE|REQ",
        help="only these nodes, or those that satisfy a requirement, such as region=us-east [default: all]",
    )
    parser.add_argument(
        "--filter", metavar="REQ", help="only nodes that satisfy this requirement, such as 'gpu_nvidia, node.age<1m'"
    )
    parser.add_argument("--state", action="append", choices=STATES, help="only nodes in this state; may be repeated")
    declare_listing(parser)


def _wait_arguments(parser: Parser) -> None:
    parser.add_argument(
        "--members", type=positive, required=True, metavar="N", help="number of alive nodes to wait for"
    )
    parser.add_argument(
        "--matching", default="", metavar="REQ", help="count only nodes that satisfy this requirement [default: none]"
    )
    parser.add_argument(
        "--timeout",
        type=seconds,
        default=60.0,
        metavar="TIME",
        help="longest time to wait, such as 30s or 5m [default: 60s]",
    )


def _show_arguments(parser: Parser) -> None:
    parser.add_argument("nodes", nargs="*", metavar="NODE", help="name, id or id prefix of a node [default: this node]")


COMMANDS = {
    "status": Subcommand(nothing, status, formats=FORMATS),
    "members": Subcommand(_members_arguments, members, formats=LIST_FORMATS),
    "show": Subcommand(_show_arguments, show, formats=FORMATS),
    "wait": Subcommand(_wait_arguments, wait),
}
