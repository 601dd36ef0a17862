"""Draws `shoal top` as lines for a terminal of a given size. Pure: uses no terminal, clock or agent."""

from __future__ import annotations

from collections.abc import Sequence

from ..columns import GONE_STATES, LIVING_STATES, NodeColumn
from ..output import TableRow, amount, labels, printable, vital
from .state import BUSY, SHOWN, USED, TopState

# Minimum terminal size in columns and lines. A smaller terminal shows only a message.
MIN_WIDTH, MIN_HEIGHT = 40, 8
_TITLE, _HEAD, _DIM, _BAD, _WARN = "1", "7", "2", "31", "33"
# Columns that are left out in a narrow terminal, in this order. Only the name is shortened.
_DROPPED = ("address", "ram", "gpu", "since", "free", "note", "cpus", "mem", "load", "cpu")
_MAX_WIDTHS = {"name": 24, "gpu": 36, "note": 30}
_MIN_NAME_WIDTH = 8
_RIGHT_ALIGNED = frozenset({"since", "cpu", "load", "cpus", "mem", "free", "ram"})
# CPU or memory use in percent at which a node's row is highlighted.
_FULL_PERCENT = 90
_KEYS = "q quit  s sort  r reverse  / filter  Esc all  arrows scroll  p pause  h help"
_HELP = (
    "q, Ctrl-C        quit",
    "s, S             sort by the next column, or the one before",
    "r                reverse the order",
    "/ REQ Enter      only nodes that satisfy a requirement: gpu_nvidia, node.state=dead",
    "Esc              clear the filter",
    "arrows, j k, PgUp PgDn, Home End    scroll",
    "p, space         pause and continue",
    "h, ?             this help",
    "",
    "cpu  share of time the CPUs were busy    load   load average of the last minute",
    "mem  share of the memory in use          since  time in the current state",
)

StyledLine = tuple[str, str]
"""A line, and its SGR colour code or ""."""


def frame(state: TopState, width: int, height: int, clock: str) -> list[StyledLine]:
    """Returns `height` lines of at most `width` printable characters."""
    if width < MIN_WIDTH or height < MIN_HEIGHT:
        text = f"needs at least {MIN_WIDTH} x {MIN_HEIGHT}"
        return _filled([(text, _WARN)], width, height)
    head = [(_title(state, clock), _TITLE), (_totals(state), "")]
    foot = [_prompt(state)]
    middle = height - len(head) - len(foot)
    if state.shows_help:
        return _filled([*head, *((line, "") for line in _HELP)][: height - 1], width, height - 1) + _cut(foot, width)
    below = _events(state, min(8, middle // 3))
    table = _table(state, width, middle - len(below))
    return _cut([*head, *table, *below, *foot], width)


def _filled(lines: list[StyledLine], width: int, height: int) -> list[StyledLine]:
    return _cut([*lines, *[("", "")] * (height - len(lines))][:height], width)


def _cut(lines: Sequence[StyledLine], width: int) -> list[StyledLine]:
    return [(printable(text)[:width], paint) for text, paint in lines]


def _title(state: TopState, clock: str) -> str:
    counts: dict[str, int] = state.status.get("members") or {}
    summary = ", ".join(f"{count} {kind}" for kind, count in counts.items() if count)
    paused = "  PAUSED" if state.paused else ""
    return f"shoal top  {state.status.get('name', '')}  {clock}  {summary}{paused}"


def _totals(state: TopState) -> str:
    if state.problem:
        return state.problem
    living = [row for row in state.rows if row["state"] in LIVING_STATES]
    cpus, ram = (sum(_int(labels(row).get(key)) for row in living) for key in ("cpu_count", "ram_mb"))
    free = sum(_int(vital(row, "ram_available_mb")) for row in living)
    load = sum(_int(vital(row, "load1_centi")) for row in living) / 100
    shown = f"{len(state.rows)} shown" + (f": {state.wanted}" if state.wanted else "")
    order = f"by {state.sort.key}{', highest first' if state.reverse else ''}"
    isolated = "  ISOLATED: this node hears no other node" if state.status.get("isolated") else ""
    return f"{cpus} CPUs, load {load:.1f}  memory {amount(ram)}, {amount(free)} free  {order}  {shown}{isolated}"


def _int(value: object) -> int:
    return value if type(value) is int else 0


def _prompt(state: TopState) -> StyledLine:
    return (_KEYS, _DIM) if state.typing is None else (f"filter: {state.typing}_", _TITLE)


def _events(state: TopState, height: int) -> list[StyledLine]:
    if height < 2:
        return []
    latest = state.events[-(height - 1) :]
    lines: list[StyledLine] = [
        ("EVENTS", _HEAD),
        *((line, "") for line in latest or ["no change since shoal top started"]),
    ]
    return lines + [("", "")] * (height - len(lines))


def _table(state: TopState, width: int, height: int) -> list[StyledLine]:
    rows = state.in_order
    offset = max(0, min(state.offset, len(rows) - (height - 1)))
    shown = rows[offset : offset + height - 1]
    needed = {column: max([len(column.header), *(len(_cell(column, row)) for row in shown)]) for column in SHOWN}
    for key in _DROPPED:
        if sum(needed.values()) + 2 * (len(needed) - 1) > width:
            needed = {column: size for column, size in needed.items() if column.key != key}
    columns, widths = list(needed), list(needed.values())
    widths[0] = max(_MIN_NAME_WIDTH, min(widths[0], width - sum(widths[1:]) - 2 * (len(widths) - 1)))
    lines: list[StyledLine] = [(_line([column.header for column in columns], widths, columns).ljust(width), _HEAD)]
    lines += [(_line([_cell(column, row) for column in columns], widths, columns), _paint(row)) for row in shown]
    return lines + [("", "")] * (height - len(lines))


def _cell(column: NodeColumn, row: TableRow) -> str:
    return printable(column.cell(row))[: _MAX_WIDTHS.get(column.key)]


def _line(cells: Sequence[str], widths: Sequence[int], columns: Sequence[NodeColumn]) -> str:
    """Returns a row with aligned cells, numbers to the right."""
    placed = [
        cell[:width].rjust(width) if column.key in _RIGHT_ALIGNED else cell[:width].ljust(width)
        for cell, width, column in zip(cells, widths, columns, strict=True)
    ]
    return "  ".join(placed).rstrip()


def _paint(row: TableRow) -> str:
    if row["state"] in GONE_STATES:
        return _BAD if row["state"] == "dead" else _DIM
    if row["state"] == "suspect" or row["schedulable"] != "yes":
        return _WARN
    full = any(isinstance(value := column.value(row), float) and value >= _FULL_PERCENT for column in (BUSY, USED))
    return _WARN if full else ""
