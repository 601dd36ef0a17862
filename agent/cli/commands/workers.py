"""The command `workers`: one row for each worker, in the order in which a caller should try them."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from ....capabilities.values.errors import nearest
from ...client.requests import given
from ...errors import NoMatch
from .. import output
from ..command import FORMATS, client, command
from ..output import TableRow
from ..parser import option, positional

_NONE_HINT = "start one with shoal submit --publish NAME -- COMMAND"


@command(
    positional("name", "only the workers that were published under this name [default: all]", nargs="?"),
    option("--key KEY", "order the workers for this key, such as a user's id; every node gives the same order"),
    formats=FORMATS,
)
def workers(options: argparse.Namespace) -> int:
    shoal = client(options)
    answer = shoal.call("workers", given(name=options.name, key=options.key))
    rows: list[TableRow] = answer["workers"]
    if options.output == "name":
        output.write(*handles_of(rows))
    elif rows or options.output in output.FOR_PROGRAMS:
        output.write_rows(answer, rows, options.output, _WIDE if options.output == "wide" else _COLUMNS)
    if answer["supervisors"] and options.output not in output.FOR_PROGRAMS:
        if rows:
            output.write("")
        output.write(*map(_supervisor_line, answer["supervisors"]))
    output.warn_of(answer, isolated=answer["view"]["isolated"])
    if rows:
        return 0
    if options.name is None:
        output.report(NoMatch("there are no workers", hint=_NONE_HINT))
        return 0
    close = nearest(options.name, sorted({row["name"] for row in shoal.call("workers")["workers"]}))
    hint = f"did you mean {close}?" if close else None if answer["supervisors"] else _NONE_HINT
    return output.report(NoMatch(f"there is no worker {options.name!r}", hint=hint))


def handles_of(rows: Sequence[TableRow]) -> list[str]:
    """Returns the handles to try, for a script. Any user can publish any text, so each must be one word of a shell."""
    handles = [row["handle"] for row in rows if row["state"] != "starting"]
    return [each for each in handles if output.is_word(each.removeprefix("[").replace("]:", ":", 1))]


def _supervisor_line(row: TableRow) -> str:
    doubt = " (suspect)" if row["state"] == "suspect" else ""
    count = row["labels"].get("count", "?")
    return output.escaped(f"{row['name']} is supervised by {row['user']} on {row['node']}{doubt}, count {count}")


_COLUMNS: Sequence[output.Column] = (
    ("NAME", lambda row: row["name"]),
    ("STATE", lambda row: row["state"]),
    ("NODE", lambda row: row["node"]),
    ("HANDLE", lambda row: row["handle"]),
    ("USER", lambda row: row["user"] or "-"),
    ("INSTANCE", lambda row: row["instance"]),
)
_WIDE: Sequence[output.Column] = (
    *_COLUMNS,
    ("CLAIM", lambda row: row["claim_id"] or "-"),
    ("LABELS", lambda row: ",".join(f"{key}={output.printable(value)}" for key, value in row["labels"].items()) or "-"),
)
