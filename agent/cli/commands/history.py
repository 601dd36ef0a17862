"""Commands about earlier runs and failures on nodes: observe, fail, override, history."""

from __future__ import annotations

import argparse

from ...errors import NoMatch, UsageError
from .. import output
from ..command import FORMATS, Parser, Subcommand, ask, duration, positive, seconds
from ..tasks import BACKENDS, declare_work, work_argument
from ..text import counted

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Any


# The kinds of failure; those that exclude a node come first. The agent checks them.
_FAILURES = (
    "exec-crash", "thermal-failure", "battery-failure", "backend-misfit", "tool-missing", "resource-exhaustion",
    "network-failure", "timeout", "operator-abort", "unknown",
)  # fmt: skip
# Shown as the kind of work for a failure that applies to all kinds.
_ALL_WORK = "all work"


def observe(options: argparse.Namespace) -> int:
    measures: dict[str, Any] = {
        "success": not options.failed,
        "wall_ms": None if options.took is None else int(options.took * 1000),
        "peak_ram_mb": options.peak_ram,
        "peak_vram_mb": options.peak_vram,
        "samples": options.samples,
    }
    task = work_argument(options)
    if not task:
        raise UsageError("no task was given", hint=f"say what ran: shoal observe {options.node} 'run a 7b model'")
    answer = ask(options, "observe", node=options.node, task=task, **measures)
    output.warn_of(answer)
    seen = answer["observation"]
    output.write_outcome(options.output, answer, f"{output.plain(seen['name'])}, {_work(seen)}: {_measures(seen)}")
    return 0


def fail(options: argparse.Namespace) -> int:
    answer = ask(options, "fail", node=options.node, failure=options.failure, task=work_argument(options) or None)
    output.warn_of(answer)
    held = answer["failure"]
    if options.output == "json":
        output.write_json(answer)
    elif held is None:
        output.write("not recorded: the history is full of failures that expire later")
    else:
        work = _work(held)
        effect = f"{work} is not placed there" if held["blocking"] else f"{work} goes to other nodes first"
        if held["blocking"] and work == _ALL_WORK:
            effect = "no work is placed there"
        output.write(
            f"{output.plain(held['name'])}: {effect} for {_hours(held['for_s'])}"
            f" ({output.plain(held['failure_class'])}, {_times(held['count'])})"
        )
    return 0


def override(options: argparse.Namespace) -> int:
    answer = ask(options, "override", node=options.node, task=work_argument(options) or None)
    output.warn_of(answer)
    lines = (f"{output.plain(held['name'])}: {_work(held)} may run there again" for held in answer["lifted"])
    output.write_outcome(options.output, answer, *lines)
    if not answer["lifted"]:
        raise NoMatch(f"no failures are recorded for {options.node}", hint="shoal history lists all failures")
    return 0


def history(options: argparse.Namespace) -> int:
    answer = ask(options, "history", node=options.node)
    output.warn_of(answer)
    if options.since is not None:
        answer["history"] = [row for row in answer["history"] if row["age_s"] <= options.since]
    output.write_rows(answer, answer["history"], options.output, _COLUMNS)
    return 0


def _work(row: Mapping[str, Any]) -> str:
    """Returns the kind of work of a row. A tool and its backend often have the same name, which is shown once."""
    names = [row[key] for key in ("workload_class", "tool", "backend", "model_name", "surface") if row.get(key)]
    first, *rest = dict.fromkeys(names) or [_ALL_WORK]
    return output.plain(first + (f" ({', '.join(rest)})" if rest else ""))


def _measures(seen: Mapping[str, Any]) -> str:
    runs = counted(seen["samples"], "run")
    took = f", {seen['wall_ms'] / 1000:g} s each" if seen["wall_ms"] > 1 else ""
    peaks = [f", up to {output.amount(seen[key])} of {what}" for key, what in _PEAKS if seen[key]]
    return runs + took + "".join(peaks) + ("" if seen["success"] else ", the last one failed")


def _state(row: Mapping[str, Any]) -> str:
    if row["what"] == "run":
        return _measures(row)
    held = "blocks" if row["blocking"] else "lowers the score"
    effect = f"{held} for {_hours(row['for_s'])}" if row["active"] else "overridden"
    return f"{row['failure_class']}, {_times(row['count'])}: {effect}"


def _recorded(row: Mapping[str, Any]) -> str:
    """Returns the user and node that recorded a row. The user is a uid, because only that node knows the user name."""
    node = row.get("recorded_by_name") or str(row.get("recorded_by", ""))[:12]
    uid = row.get("uid")
    return (f"uid {uid} on " if uid is not None else "on ") + node if node else "-"


def _hours(seconds: int) -> str:
    """Returns a duration in hours or days."""
    hours = -(-seconds // 3600)
    return f"{hours} h" if hours <= 48 else f"{hours / 24:.1f} days".replace(".0", "")


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"


_PEAKS = (("peak_ram_mb", "memory"), ("peak_vram_mb", "GPU memory"))
_COLUMNS: Sequence[output.Column] = (
    ("NODE", lambda row: row["name"] or row["node"][:12]),
    ("WHAT", lambda row: row["what"]),
    ("WORK", _work),
    ("SEEN", lambda row: f"{output.age(row['age_s'] * 1000)} ago"),
    ("HOW", _state),
    ("RECORDED", _recorded),
)


def _node(parser: Parser) -> None:
    parser.add_argument("node", help="name, id or id prefix of the node")


def _observe_arguments(parser: Parser) -> None:
    _node(parser)
    declare_work(parser)
    parser.add_argument("--tool", action="append", metavar="NAME", help="a program that the run needed; repeatable")
    parser.add_argument("--prefer", action="append", choices=BACKENDS, help="a backend that the run asked for")
    parser.add_argument("--failed", action="store_true", help="the run failed; see also shoal fail")
    parser.add_argument("--took", type=seconds, metavar="TIME", help="duration of the run, such as 90s")
    parser.add_argument("--peak-ram", metavar="AMOUNT", help="peak memory use of the run, such as 7.5GiB")
    parser.add_argument("--peak-vram", metavar="AMOUNT", help="peak GPU memory use of the run")
    parser.add_argument(
        "--samples", type=positive, metavar="N", help="number of runs that these values summarise [default: 1]"
    )


def _fail_arguments(parser: Parser) -> None:
    _node(parser)
    parser.add_argument("failure", choices=_FAILURES, metavar="FAILURE", help=", ".join(_FAILURES))
    declare_work(parser)


def _override_arguments(parser: Parser) -> None:
    _node(parser)
    declare_work(parser)


def _history_arguments(parser: Parser) -> None:
    parser.add_argument("node", nargs="?", help="show only the entries about this node")
    parser.add_argument(
        "--since", type=duration, metavar="TIME", help="only entries up to this age, such as 2h or 7d [default: all]"
    )


COMMANDS = {
    "observe": Subcommand(_observe_arguments, observe),
    "fail": Subcommand(_fail_arguments, fail),
    "override": Subcommand(_override_arguments, override),
    "history": Subcommand(_history_arguments, history, formats=FORMATS),
}
