"""Commands about earlier runs and failures on nodes: observe, fail, override, history."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from ....capabilities.support.phrases import format_times, pluralise, short_id
from ...errors import NoMatch, UsageError
from .. import output
from ..command import FORMATS, ask, command
from ..output import Answer, TableRow
from ..parser import duration, flag, option, positional, positive
from ..tasks import BACKENDS, WORK, work_argument

# The kinds of failure; those that exclude a node come first. The agent checks them.
_FAILURES = (
    "exec-crash", "thermal-failure", "battery-failure", "backend-misfit", "tool-missing", "resource-exhaustion",
    "network-failure", "timeout", "operator-abort", "unknown",
)  # fmt: skip
# Shown as the kind of work for a failure that applies to all kinds.
_ALL_WORK = "all work"
_NODE = positional("node", "name, id or id prefix of the node")


@command(
    _NODE,
    *WORK,
    option("--tool NAME", "a program that the run needed; repeatable", action="append"),
    option("--prefer", "a backend that the run asked for; repeatable", action="append", choices=BACKENDS),
    flag("--failed", "the run failed; see also shoal fail"),
    option("--took TIME", "duration of the run, such as 90s", type=duration),
    option("--peak-ram AMOUNT", "peak memory use of the run, such as 7.5GiB"),
    option("--peak-vram AMOUNT", "peak GPU memory use of the run"),
    option("--samples N", "number of runs that these values summarise [default: 1]", type=positive),
)
def observe(options: argparse.Namespace) -> None:
    measures: Answer = {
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
    run = answer["observation"]
    output.write_outcome(options.output, answer, f"{output.printable(run['name'])}, {_work(run)}: {_measures(run)}")


@command(_NODE, positional("failure", f"one of: {', '.join(_FAILURES)}", choices=_FAILURES, metavar="FAILURE"), *WORK)
def fail(options: argparse.Namespace) -> None:
    answer = ask(options, "fail", node=options.node, failure=options.failure, task=work_argument(options) or None)
    output.warn_of(answer)
    output.write_outcome(options.output, answer, _effect(answer["failure"]))


def _effect(failure: TableRow | None) -> str:
    """Describes how a new failure affects placement."""
    if failure is None:
        return "the failure was not recorded: the history is full of failures that expire later"
    work = _work(failure)
    effect = f"{work} is not placed on that node" if failure["blocking"] else f"{work} goes to other nodes first"
    if failure["blocking"] and work == _ALL_WORK:
        effect = "no work is placed on that node"
    cause = f"{failure['failure_class']}, {format_times(failure['count'])}"
    return output.printable(f"{failure['name']}: {effect} for {_hours(failure['for_s'])} ({cause})")


@command(_NODE, *WORK)
def override(options: argparse.Namespace) -> int:
    answer = ask(options, "override", node=options.node, task=work_argument(options) or None)
    output.warn_of(answer)
    lines = (f"{output.printable(row['name'])}: {_work(row)} may run on that node again" for row in answer["lifted"])
    output.write_outcome(options.output, answer, *lines)
    if answer["lifted"]:
        return 0
    return output.report(
        NoMatch(f"no failures are recorded for {options.node}", hint="shoal history lists all failures")
    )


@command(
    positional("node", "show only the entries about this node", nargs="?"),
    option("--since TIME", "only entries up to this age, such as 2h or 7d [default: all]", type=duration),
    formats=FORMATS,
)
def history(options: argparse.Namespace) -> None:
    answer = ask(options, "history", node=options.node)
    output.warn_of(answer)
    if options.since is not None:
        answer["history"] = [row for row in answer["history"] if row["age_s"] <= options.since]
    output.write_rows(answer, answer["history"], options.output, _COLUMNS)


def _work(row: TableRow) -> str:
    """Returns the kind of work of a row. A tool and its backend often have the same name, which is shown once."""
    names = [row[key] for key in ("workload_class", "tool", "backend", "model_name", "surface") if row.get(key)]
    first, *rest = dict.fromkeys(names) or [_ALL_WORK]
    return output.printable(first + (f" ({', '.join(rest)})" if rest else ""))


def _measures(run: TableRow) -> str:
    runs = pluralise(run["samples"], "run")
    took = f", {run['wall_ms'] / 1000:g} s each" if run["wall_ms"] > 1 else ""
    peaks = [f", up to {output.amount(run[key])} of {what}" for key, what in _PEAKS if run[key]]
    return runs + took + "".join(peaks) + ("" if run["success"] else ", the last one failed")


def _state(row: TableRow) -> str:
    if row["what"] == "run":
        return _measures(row)
    verb = "blocks" if row["blocking"] else "lowers the score"
    effect = f"{verb} for {_hours(row['for_s'])}" if row["active"] else "overridden"
    return f"{row['failure_class']}, {format_times(row['count'])}: {effect}"


def _recorded(row: TableRow) -> str:
    """Returns the user and node that recorded a row. The user is a uid, because only that node knows the user name."""
    node = row.get("recorded_by_name") or short_id(str(row.get("recorded_by", "")))
    uid = row.get("uid")
    return (f"uid {uid} on " if uid is not None else "on ") + node if node else "-"


def _hours(seconds: int) -> str:
    """Formats a duration in hours, rounded up; above 48 hours, in days."""
    hours = -(-seconds // 3600)
    return f"{hours} h" if hours <= 48 else f"{hours / 24:.1f} days".replace(".0", "")


_PEAKS = (("peak_ram_mb", "memory"), ("peak_vram_mb", "GPU memory"))
_COLUMNS: Sequence[output.Column] = (
    ("NODE", lambda row: row["name"] or short_id(row["node"])),
    ("WHAT", lambda row: row["what"]),
    ("WORK", _work),
    ("SEEN", lambda row: f"{output.age(row['age_s'] * 1000)} ago"),
    ("HOW", _state),
    ("RECORDED", _recorded),
)
