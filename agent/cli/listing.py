"""Options of commands that list nodes: order, columns, format, and repeating until Ctrl-C."""

from __future__ import annotations

import os
import sys
import time

from ..errors import TryAgain, Unreachable, UsageError
from . import output
from .columns import COLUMNS, FIND_KEYS, WIDE_KEYS, column_named, columns_named, in_order
from .command import FORMATS, Parser, offer, seconds

TYPE_CHECKING = False
if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Sequence
    from typing import Any

    from .columns import NodeColumn


LIST_FORMATS = (*FORMATS, "csv")
_WITH_COLUMNS = ("table", "wide", "csv")
_WATCH_S = 2.0
# Minimum seconds between two lists.
_WATCH_LEAST_S = 0.1
_CLEAR = "\x1b[H\x1b[J"


def declare_listing(parser: Parser) -> None:
    """Adds the options that `Listing` reads."""
    add = parser.add_argument
    names = ", ".join(COLUMNS)
    by = f"order by this column: {names}, or label:KEY; --sort=-KEY reverses the order [default: the agent's order]"
    offer(add("--sort", metavar="KEY", help=by), COLUMNS)
    about = f"columns to show, such as name,load,label:zone; keys are {names} [default: depends on -o]"
    offer(add("--columns", metavar="KEYS", help=about), COLUMNS)
    add("--no-headers", action="store_true", help="omit the headers")
    add("-q", "--quiet", action="store_true", help="print only names, one per line, without warnings")
    add(
        "--watch",
        nargs="?",
        type=seconds,
        const=_WATCH_S,
        metavar="SECONDS",
        help=f"repeat every SECONDS until Ctrl-C [default SECONDS: {_WATCH_S:g}]",
    )


class Listing:
    """Writes a node list in the format, columns and order that the options ask for. `keys`: the default columns."""

    def __init__(self, options: argparse.Namespace, keys: Sequence[str] = FIND_KEYS) -> None:
        self.quiet: bool = options.quiet
        self.form: str = "name" if options.quiet else options.output
        self._headers: bool = not options.no_headers
        self._refuse_useless_options(options)
        if options.columns is not None:
            self._columns = columns_named(options.columns)
        else:
            self._columns = [COLUMNS[key] for key in (WIDE_KEYS if self.form == "wide" else keys)]
        key: str = (options.sort or "").removeprefix("-")
        self._reverse = (options.sort or "").startswith("-")
        self._sort = column_named(key, "--sort") if options.sort is not None else None

    def _refuse_useless_options(self, options: argparse.Namespace) -> None:
        if self.quiet and options.output_given and options.output != "name":
            raise UsageError(f"-q prints only names, and cannot be used with -o {options.output}")
        for given, option in ((options.columns is not None, "--columns"), (options.no_headers, "--no-headers")):
            if given and self.form not in _WITH_COLUMNS:
                raise UsageError(f"{option} works only with -o {', '.join(_WITH_COLUMNS)}, not with {self.form}")
        if options.watch is not None and options.watch < _WATCH_LEAST_S:
            raise UsageError(f"--watch takes {_WATCH_LEAST_S:g} seconds or more")

    @property
    def labels(self) -> bool | list[str]:
        """The label keys to request from the agent (True: all, False: none). Fewer labels keep large answers small."""
        if self.form in ("json", "jsonl"):
            return True
        columns: list[NodeColumn] = self._columns if self.form in _WITH_COLUMNS else []
        columns = columns + ([] if self._sort is None else [self._sort])
        return list(dict.fromkeys(key for column in columns for key in column.labels)) or False

    def write(self, answer: dict[str, Any]) -> None:
        """Writes the nodes of the answer to stdout."""
        rows = answer["nodes"]
        if self._sort is not None:
            answer["nodes"] = rows = in_order(rows, self._sort, reverse=self._reverse)
        if self.form == "csv":
            fields = [(column.field, column.value) for column in self._columns]
            output.write_csv(rows, fields, headers=self._headers)
        else:
            shown = [column.shown for column in self._columns]
            output.write_rows(answer, rows, self.form, shown, headers=self._headers)


def repeated(options: argparse.Namespace, once: Callable[[], int]) -> int:
    """Runs a command once, or repeats it until Ctrl-C with `--watch`. Repeating survives a restart of the agent."""
    if options.watch is None:
        return once()
    on_screen = sys.stdout.isatty() and os.environ.get("TERM") not in (None, "", "dumb")
    first = True
    while True:
        if on_screen:
            sys.stdout.write(f"{_CLEAR}every {options.watch:g} s, {time.strftime('%H:%M:%S')}; Ctrl-C ends it\n\n")
        elif not first and options.output in ("table", "wide"):
            output.write("")
        try:
            once()
        except (TryAgain, Unreachable) as error:
            if first:
                raise
            print(f"shoal: {error.message}; retrying in {options.watch:g} s", file=sys.stderr)
        sys.stdout.flush()
        first = False
        time.sleep(options.watch)
