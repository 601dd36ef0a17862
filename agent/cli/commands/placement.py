"""Commands that choose nodes: find, place, explain.

If no node fits, they print the reasons and exit with 3. `explain REQ NODE` exits with 6 if that node does not fit. In
both cases, a mistyped label key makes the exit code 2.
"""

from __future__ import annotations

import argparse
import sys

from ...errors import BadRequirement, NoMatch, UsageError
from .. import output
from ..command import FORMATS, Parser, Subcommand, agent, positive, present
from ..explanation import explanation_lines, ranked_by, reason_lines, task_text, view_text
from ..listing import LIST_FORMATS, Listing, declare_listing, repeated
from ..tasks import declare_options, declare_task, option_arguments, task_arguments
from ..text import with_caret

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Any


# Timeout in seconds for the agent's answer. An explanation for a very large cluster takes seconds.
_TIMEOUT_S = 60.0
# Exit code of `explain REQ NODE` if this node does not fit, to distinguish it from a cluster without any fitting node.
_THIS_ONE_UNFIT = 6


def find(options: argparse.Namespace) -> int:
    listing = Listing(options)
    args = present(requirement=options.requirement, selector=options.selector, limit=options.limit)
    args |= {"labels": listing.labels, "options": option_arguments(options), "review": True, "explain": True}
    if options.limit is not None and (options.spread or (options.count or 1) > 1):
        raise UsageError("--limit cannot be used with --count or --spread, which ask for a fixed number of nodes")
    return repeated(options, lambda: _found(options, listing, args))


def _found(options: argparse.Namespace, listing: Listing, args: dict[str, Any]) -> int:
    answer = _ask(options, "find", args)
    if not listing.quiet:
        # If no node fits, the explanation contains the warnings.
        output.warn_of(answer if answer["nodes"] else {}, isolated=answer["view"]["isolated"])
    if answer["nodes"] or listing.form == "json":
        listing.write(answer)
    if not answer["nodes"]:
        return _code(answer["explanation"]) if listing.quiet else _nothing(answer, args["options"], listing.form)
    if not listing.quiet:
        _report_fallback(answer, options)
    return 0


def place(options: argparse.Namespace) -> int:
    args = task_arguments(options)
    whole = options.explain or options.why_not is not None
    args |= present(explain="always" if whole else "failure", review=True, node=options.why_not)
    answer = _ask(options, "place", args)
    # If no node fits, the explanation contains the warnings.
    output.warn_of(answer if answer["ok"] else {}, isolated=answer["view"]["isolated"])
    structured = options.output in output.FOR_PROGRAMS
    if structured and (answer["ok"] or options.output == "json"):
        output.write_rows(answer, answer["nodes"], options.output, _CHOSEN)
    if not answer["ok"]:
        return _nothing(answer, args["options"], options.output, whole=whole)
    if not structured:
        output.write_table(answer["nodes"], _CHOSEN_WIDE if options.output == "wide" else _CHOSEN)
        output.write(*_about(answer, wide=options.output == "wide"))
        _report_fallback(answer, options)
        if whole:
            output.write(*reason_lines(answer, whole=True))
    return 0


def explain(options: argparse.Namespace) -> int:
    args = present(requirement=options.requirement, node=options.node, limit=options.limit)
    args["options"] = option_arguments(options)
    answer = _ask(options, "explain", args)
    explanation = answer["explanation"]
    output.warn_of(answer, isolated=answer["view"]["isolated"])
    if options.output == "json":
        output.write_json(answer)
    else:
        output.write(*explanation_lines(answer, args["options"], whole=True))
    if explanation["node"] is not None:
        return _code(explanation, _THIS_ONE_UNFIT) if explanation["node"]["reasons"] else 0
    return 0 if explanation["chosen"] else _code(explanation)


def _code(explanation: Mapping[str, Any], unfit: int = NoMatch.exit_code) -> int:
    """Returns the exit code when nothing fits. A mistyped key is wrong usage, because waiting cannot help."""
    return UsageError.exit_code if explanation.get("mistyped") is True else unfit


def _ask(options: argparse.Namespace, call: str, args: dict[str, Any]) -> dict[str, Any]:
    try:
        return agent(options).call(call, args, _TIMEOUT_S)
    except BadRequirement as error:
        raise with_caret(error, _text_at(args, str(error.details.get("path", "")))) from None


def _text_at(args: object, path: str) -> str:
    """Returns the text that was sent at a path such as `options.prefer[0].requirement`."""
    held: Any = args
    for part in path.replace("[", ".").replace("]", "").split("."):
        try:
            held = held[int(part) if part.isdecimal() else part]
        except (LookupError, TypeError, ValueError):
            return ""
    return held if isinstance(held, str) else ""


def _nothing(answer: Mapping[str, Any], asked: Mapping[str, Any], form: str, *, whole: bool = False) -> int:
    """Explains on stderr why no node fits, unless the output is JSON. Returns the exit code."""
    if form != "json":
        print("shoal:", end=" ", file=sys.stderr)
        for line in explanation_lines(answer, asked, whole=whole):
            print(line, file=sys.stderr)
    return _code(answer["explanation"])


def _about(answer: Mapping[str, Any], *, wide: bool) -> list[str]:
    """Returns the lines below the table of chosen nodes: the task's needs, the runner-up, and the age of the data."""
    lines: list[str] = []
    if asked := task_text(answer["task"]):
        lines.append(f"asked for {asked}")
    other = answer["runner_up"]
    if other is not None:
        by = f", decided by {ranked_by(answer['decided_by'])}" if answer["decided_by"] else ""
        lines.append(
            f"{answer['eligible']} nodes fit; runner-up {output.plain(other['name'])} with {other['fit_score']}{by}"
        )
    else:
        lines.append("no other node fits")
    lines.append(view_text(answer["view"]) + (f"; seed {answer['seed']}" if wide else ""))
    return lines


def _report_fallback(answer: Mapping[str, Any], options: argparse.Namespace) -> None:
    taken = answer["fallback"]
    if taken is not None:
        texts: list[str] = options.fallback or []
        which = f" ({texts[taken]})" if taken < len(texts) else ""
        print(f"no node satisfies the requirement: fallback {taken + 1}{which} was taken", file=sys.stderr)


def _note(row: Mapping[str, Any]) -> str:
    notes = ["here"] if row["is_local"] else []
    if (tier := row.get("tier")) not in {None, "fresh"}:
        notes.append(str(tier))
    return ", ".join(notes)


_CHOSEN: Sequence[output.Column] = (
    ("NODE", lambda row: row["name"]),
    ("SCORE", lambda row: row["fit_score"]),
    ("ADDRESS", lambda row: row.get("addr") or "-"),
    ("SEEN", lambda row: "-" if row.get("age_s") is None else f"{row['age_s']:.1f}s"),
    ("NOTE", _note),
)
_CHOSEN_WIDE: Sequence[output.Column] = (*_CHOSEN[:-1], ("ID", lambda row: row["node_id"]), _CHOSEN[-1])


def _find_arguments(parser: Parser) -> None:
    parser.add_argument(
        "requirement",
        nargs="?",
        default="",
        help="requirement such as 'gpu_nvidia, gpu_vram_mb>=8000' [default: all nodes]",
    )
    parser.add_argument("--selector", metavar="SEL", help="a Kubernetes label selector, such as 'zone in (a,b),!spot'")
    parser.add_argument("--limit", type=positive, metavar="N", help="show only the best N nodes [default: all]")
    declare_options(parser, placing=False)
    declare_listing(parser)


def _place_arguments(parser: Parser) -> None:
    declare_task(parser)
    declare_options(parser, placing=True)
    parser.add_argument("--explain", action="store_true", help="explain the answer, also when nodes fit")
    parser.add_argument("--why-not", metavar="NODE", help="explain why this node was not chosen")


def _explain_arguments(parser: Parser) -> None:
    parser.add_argument(
        "requirement",
        help="requirement as for shoal find; '' matches all nodes. To explain a task, use shoal place --explain",
    )
    parser.add_argument("node", nargs="?", help="explain why this node fits or does not fit")
    parser.add_argument("--limit", type=positive, metavar="N", help="maximum number of rows in each list [default: 20]")
    declare_options(parser, placing=False)


COMMANDS = {
    "find": Subcommand(_find_arguments, find, formats=LIST_FORMATS),
    "place": Subcommand(_place_arguments, place, formats=FORMATS),
    "explain": Subcommand(_explain_arguments, explain),
}
