"""The command `models`: one row for each model and node, with the URL that serves it."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from ...errors import BadRequirement, NoMatch, Refused
from .. import output
from ..command import client, command
from ..output import TableRow
from ..parser import condition, positional
from ..requirement_hints import requirement_hints

_TO_OPEN = {"ollama": "OLLAMA_HOST=0.0.0.0", "llama-server": "--host 0.0.0.0", "vllm": "--host 0.0.0.0"}
_NONE_HINT = "agents look every 30 s, and believe only engines of root, of their own user and of detect.engine_users"


@command(
    positional("name", "only the models whose name contains this [default: all]", nargs="?", default=""),
    condition("--require REQ", "only the nodes that satisfy this requirement"),
    formats=("table", "wide", "json", "jsonl"),
)
def models(options: argparse.Namespace) -> int:
    shoal = client(options)
    if "models" not in (hello := shoal.hello())["calls"]:
        raise Refused(f"the agent (version {hello['version']}) is too old for shoal models", hint="upgrade the agent")
    try:
        answer = shoal.call("models", {"name": options.name, "requirement": options.require or ""})
    except BadRequirement as error:
        raise output.with_caret(error, options.require) from None
    output.warn(*dict.fromkeys([*requirement_hints(options.require), *answer.get("warnings", ())]))
    rows: list[TableRow] = answer["models"]
    if rows or options.output in output.FOR_PROGRAMS:
        output.write_rows(answer, rows, options.output, _WIDE if options.output == "wide" else _COLUMNS)
    closed = {row["engine"] for row in rows if row["loopback_only"]}
    hints = ", ".join(f"{engine} with {how}" for engine, how in _TO_OPEN.items() if engine in closed)
    if hints and options.output not in output.FOR_PROGRAMS:
        print(f"other nodes cannot reach a server on loopback; to open it, start {hints}", file=sys.stderr)
    if rows:
        return 0
    is_selected = bool(options.name or options.require)
    output.report(NoMatch("no engine has such a model" if is_selected else "no engine has a model", hint=_NONE_HINT))
    return NoMatch.exit_code if is_selected else 0


def _tokens(count: int) -> str:
    return str(count) if count % 1024 else f"{count // 1024}k"


def _context(row: TableRow) -> str:
    if row["context"]:
        return _tokens(row["context"])
    return f"<={_tokens(row['max_context'])}" if row["max_context"] else "-"


def _url(row: TableRow) -> str:
    if row["loopback_only"]:
        return f"{row['url']} (only on loopback)" if row["url"] else f"only on loopback, at {row['listens']}"
    return row["url"] or "-"


_COLUMNS: Sequence[output.Column] = (
    ("MODEL", lambda row: row["model"]),
    ("NODE", lambda row: row["node"]),
    ("ENGINE", lambda row: row["engine"]),
    ("STATE", lambda row: "loaded" if row["loaded"] else "on-disk"),
    ("SIZE", lambda row: "-" if row["size_mb"] is None else output.amount(row["size_mb"])),
    ("CONTEXT", _context),
    ("URL", _url),
)
_WIDE: Sequence[output.Column] = (
    *_COLUMNS[:-1],
    ("ALIASES", lambda row: ",".join(row["aliases"]) or "-"),
    _COLUMNS[-1],
)
