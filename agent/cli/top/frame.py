"""Renders the screen of `shoal top` as lines of text for a terminal of a given size.

The functions here only read the state that they are given. They use no terminal, clock or agent.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from .. import claim_texts, service_texts
from ..columns import GONE_STATES, LIVING_STATES, NodeColumn
from ..output import TableRow, aligned, amount, labels, node_name, printable, vital
from . import amounts
from .amounts import CLAIMED, FOREIGN, FREE, KEPT, LEGEND, SHARED
from .state import BUSY, SHOWN, USED, TopState, count_text, memory_text

# Minimum terminal size in columns and lines. A smaller terminal shows only a message.
MIN_WIDTH, MIN_HEIGHT = 40, 8
# The ANSI style codes (SGR) for bold, reverse video, dim, red and yellow.
_TITLE, _HEAD, _DIM, _BAD, _WARN = "1", "7", "2", "31", "33"
_LEVELS = {"ok": "", "warning": _WARN, "problem": _BAD}
# If the terminal is too narrow for the table, columns are dropped in this order until the table fits.
_DROPPED = (
    *("address", "ram", "since", "gpu", "cpus", "free", "note", "mem", "cpu", "model"),
    *("load", "use", "who", "mem-free", "cpus-free"),
)
_MAX_WIDTHS = {"name": 24, "node": 24, "state": 24, "gpu": 56, "model": 20, "note": 30}
_MIN_NAME_WIDTH, _MIN_WHO_WIDTH = 8, 14
# A terminal needs this many lines to show the totals of GPUs, CPUs and memory. A shorter one shows only the first
# total.
_TALL = 16
_TOTALS = (("GPUs", "gpus", count_text), ("CPUs", "cpus", count_text), ("memory", "memory_mb", memory_text))
_MEMORY_BAR_WIDTH = 12
_UNHELD = {"busy": "in use, no claim", "kept": "kept for a waiter"}
_RIGHT_ALIGNED = frozenset({"since", "use", "cpu", "load", "cpus", "mem", "free", "ram"})
# CPU or memory use in percent at which a node's row is highlighted.
_FULL_PERCENT = 90
# A node is shown as overloaded if its load average exceeds this percentage of its CPU count.
_OVERLOAD_PERCENT = 125
_KEYS = "q quit  g GPUs  s sort  r reverse  / filter  Esc all  p pause  h help"
_HELP = (
    "q, Ctrl-C        quit",
    "g                a row for each GPU, or for each node",
    "s, S             sort by the next column, or the one before",
    "r                reverse the order",
    "/ REQ Enter      only nodes that satisfy a requirement: gpu_nvidia, node.state=dead",
    "Esc              clear the filter",
    "arrows, j k, PgUp PgDn, Home End    scroll",
    "p, space         pause and continue",
    "h, ?             this help",
    "",
    LEGEND,
    "kept  free, but promised to a waiter     no claim  in use without a claim",
    "cpu  share of time the CPUs were busy    load   load average of the last minute",
    "mem  share of the memory in use          since  time in the current state",
)

StyledLine = tuple[str, str]
"""A line of text and its ANSI style code (SGR). The code is "" for the default style."""


def frame(state: TopState, width: int, height: int, clock: str) -> list[StyledLine]:
    """Returns `height` lines of at most `width` printable characters."""
    if width < MIN_WIDTH or height < MIN_HEIGHT:
        text = f"needs at least {MIN_WIDTH} x {MIN_HEIGHT}"
        return _filled([(text, _WARN)], width, height)
    rows = state.in_order
    totals = _totals(rows, width)[: None if height >= _TALL else 1]
    head = [(_title(state, clock), _TITLE), *((line, "") for line in totals), *_notice(state), *_outage(state)]
    foot = [_prompt(state)]
    middle = height - len(head) - len(foot)
    if state.shows_help:
        return _filled([*head, *((line, "") for line in _HELP)][: height - 1], width, height - 1) + _cut(foot, width)
    columns, rows = (_GPU_COLUMNS, list(_gpu_rows(state, rows))) if state.shows_gpus else (SHOWN, rows)
    # The lists below the table share a third of the lines, and the lines that the table does not need.
    spare = max(min(8, middle // 3), middle - len(rows) - 2)
    below = _waiting(state, spare)
    below += _workers(state, spare - len(below))
    below += _events(state, spare - len(below))
    table = _table(columns, rows, state.offset, (width, middle - len(below)))
    return _cut([*head, *table, *below, *foot], width)


def _filled(lines: list[StyledLine], width: int, height: int) -> list[StyledLine]:
    """Pads or truncates `lines` to exactly `height` lines, each at most `width` characters long."""
    return _cut([*lines, *[("", "")] * (height - len(lines))][:height], width)


def _cut(lines: Sequence[StyledLine], width: int) -> list[StyledLine]:
    return [(printable(text)[:width], paint) for text, paint in lines]


def _title(state: TopState, clock: str) -> str:
    counts: dict[str, int] = state.status.get("members") or {}
    summary = ", ".join(f"{count} {kind}" for kind, count in counts.items() if count)
    paused = "  PAUSED" if state.paused else ""
    order = f"by {state.sort.key}{', highest first' if state.reverse else ''}"
    return f"shoal top  {state.status.get('name', '')}  {clock}  {summary}{paused}  {order}"


def _notice(state: TopState) -> list[StyledLine]:
    """Returns at most one line for below the totals: an error, an isolation warning, or the active filter."""
    if state.problem:
        return [(state.problem, _BAD)]
    if state.status.get("isolated"):
        return [("ISOLATED: this node hears no other node", _BAD)]
    return [(f"{len(state.rows)} shown: {state.wanted}", _WARN)] if state.wanted else []


def _outage(state: TopState) -> list[StyledLine]:
    """Returns a header line that names the services that are down, if there are any.

    The list of services further down may not fit in a small terminal.
    """
    down = [service_texts.title(service) for service in state.services if service.level == "problem"]
    return [(f"DOWN: {', '.join(down)}", _BAD)] if down else []


def _totals(rows: Sequence[TableRow], width: int) -> list[str]:
    """Returns one line each for the total GPUs, CPUs and memory of the given nodes, with a usage bar.

    An older agent does not report resource capacity. The result is then a single line with load and free memory.
    """
    lines: list[str] = []
    for title, name, text in _TOTALS:
        parts = amounts.total_parts(rows, name)
        if whole := sum(parts.values()):
            used = {"claimed": parts[CLAIMED] + parts[SHARED], "kept": parts[KEPT], "without a claim": parts[FOREIGN]}
            rest = "".join(f", {text(size)} {what}" for what, size in used.items() if size)
            bar = amounts.bar(parts, max(8, min(40, width - 64)))
            lines.append(f"{title:<7}{bar} {text(parts[FREE])} of {text(whole)} free{rest}")
    return lines or [_measured([row for row in rows if row["state"] in LIVING_STATES])]


def _measured(living: Sequence[TableRow]) -> str:
    """Returns one line with the total CPU count, load average and memory of the given nodes."""
    cpus, ram = (sum(_int(labels(row).get(key)) for row in living) for key in ("cpu_count", "ram_mb"))
    free = sum(_int(vital(row, "ram_available_mb")) for row in living)
    load = sum(_int(vital(row, "load1_centi")) for row in living) / 100
    return f"{cpus} CPUs, load {load:.1f}  memory {amount(ram)}, {amount(free)} free"


def _int(value: object) -> int:
    return value if type(value) is int else 0


def _prompt(state: TopState) -> StyledLine:
    """Returns the bottom line: the filter that the user is typing, or else the list of keys."""
    return (_KEYS, _DIM) if state.typing is None else (f"filter: {state.typing}_", _TITLE)


def _waiting(state: TopState, spare: int) -> list[StyledLine]:
    """Returns the waiting line, oldest first, in about half of the spare lines."""
    if not state.waiters or spare < 2:
        return []
    shown = state.waiters[: max(1, spare // 2)]
    rows = [
        (
            claim_texts.time_text(row["waited_s"]),
            amounts.user_of(row),
            claim_texts.wanted(row),
            _whose(row),
            row.get("prospect") or "",
        )
        for row in shown
    ]
    count = sum(waiter.get("count", 1) for waiter in state.waiters)
    return [(f"WAITING: {count}", _HEAD), *((line, "") for line in aligned(rows))]


def _whose(waiter: TableRow) -> str:
    first = " ".join(filter(None, (claim_texts.job(waiter) and f"job {claim_texts.job(waiter)}", waiter["note"])))
    more = waiter.get("count", 1) - 1
    return first if not more else f"{first} and {more} more" if first else f"{more + 1} times"


def _workers(state: TopState, spare: int) -> list[StyledLine]:
    """Returns the services that are unwell or have workers on the shown nodes, in about half of the spare lines."""
    shown = {row["node_id"] for row in state.rows}
    workers = [worker for worker in state.workers if worker["node_id"] in shown]
    nodes: dict[tuple[str, str | None], set[str]] = {}
    for worker in workers:
        nodes.setdefault((worker["name"], worker["user"]), set()).add(worker["node"])
    room = spare // 2
    services = [each for each in state.services if each.level != "ok" or (each.name, each.user) in nodes][:room]
    if not services or spare < 2:
        return []
    rows = [(it.name, it.user or "-", it.text, ", ".join(sorted(nodes.get((it.name, it.user), ())))) for it in services]
    explained = [each for each in services if each.failure and not each.unhealthy][: room - len(services)]
    lines: list[StyledLine] = [(f"WORKERS: {len(workers)}", _HEAD)]
    for service, line in zip(services, aligned(rows), strict=True):
        lines.append((line, _LEVELS[service.level]))
        if service in explained:
            lines.append((f"  {service_texts.last_failure(service, state.asked_at)}", _DIM))
    return lines


def _events(state: TopState, height: int) -> list[StyledLine]:
    """Returns the EVENTS panel, which lists the latest changes in the cluster, padded to `height` lines."""
    if height < 2:
        return []
    latest = state.events[-(height - 1) :]
    lines: list[StyledLine] = [
        ("EVENTS", _HEAD),
        *((line, "") for line in latest or ["no change since shoal top started"]),
    ]
    return lines + [("", "")] * (height - len(lines))


def _gpu_rows(state: TopState, rows: Sequence[TableRow]) -> Iterator[TableRow]:
    """Yields a table row for each GPU of the given nodes.

    Each row is the node's row, plus `device` for the GPU and `activity` for its utilisation and processes.
    """
    for row in rows:
        for gpu in amounts.gpus_of(row):
            yield {**row, "device": gpu, "activity": state.activity.get((row["node_id"], gpu["index"]), {})}


def _gpu_load(row: TableRow) -> str:
    percent = row["activity"].get("utilisation")
    return "" if percent is None else f"{percent}%"


def _gpu_memory(row: TableRow) -> str:
    gpu = row["device"]
    sizes = f"{amount(gpu['free_mb']):>5}/{amount(gpu['memory_mb'])}" if gpu["memory_mb"] else ""
    return f"{amounts.bar(amounts.memory_parts(gpu), _MEMORY_BAR_WIDTH)} {sizes}"


def _gpu_holders(row: TableRow) -> str:
    gpu = row["device"]
    claims = [claim for claim in row["claims"] if gpu["index"] in claim["gpus"] and gpu["claimed_share"]]
    held = ", ".join(
        dict.fromkeys(amounts.user_of(claim) + claim_texts.about({**claim, "gpu_share": 1}) for claim in claims)
    )
    unheld = _UNHELD.get(gpu["state"]) or ": ".join(filter(None, (gpu["state"], gpu.get("fault"))))
    if gpu["state"] == "busy":
        unheld = ", ".join(dict.fromkeys(map(claim_texts.unclaimed, row["activity"].get("processes", ())))) or unheld
    idle = claims and claim_texts.idle(claims[0])  # the oldest claim has seen most of it
    closed = "" if amounts.is_open(row) else "; the node takes no work"
    return (f"idle {idle}: " if idle else "") + (held or unheld) + closed


_GPU_COLUMNS = (
    NodeColumn("node", node_name),
    NodeColumn("#", lambda row: row["device"]["index"]),
    NodeColumn("model", lambda row: (row["device"]["model"] or "-").removeprefix("NVIDIA ").removeprefix("GeForce ")),
    NodeColumn("mem-free", _gpu_memory),
    NodeColumn("use", _gpu_load),
    NodeColumn("who", _gpu_holders),
)


def _table(
    all_columns: Sequence[NodeColumn], rows: Sequence[TableRow], offset: int, size: tuple[int, int]
) -> list[StyledLine]:
    """Renders the header and the visible rows of the table, scrolled down by `offset` rows.

    `size` is the width and height that the table may use. The result is padded to that height.
    """
    width, height = size
    offset = max(0, min(offset, len(rows) - (height - 1)))
    shown = rows[offset : offset + height - 1]
    fitted = _widths(all_columns, shown, width)
    columns, widths = list(fitted), list(fitted.values())
    lines: list[StyledLine] = [(_line([column.header for column in columns], widths, columns).ljust(width), _HEAD)]
    lines += [(_line([_cell(column, row) for column in columns], widths, columns), _paint(row)) for row in shown]
    return lines + [("", "")] * (height - len(lines))


def _widths(columns: Sequence[NodeColumn], rows: Sequence[TableRow], width: int) -> dict[NodeColumn, int]:
    """Returns the columns that have any content and fit, with their widths."""
    longest = {column: max((len(_cell(column, row)) for row in rows), default=1) for column in columns}
    needed = {
        column: max(len(column.header), min(size, _MIN_WHO_WIDTH) if column.key == "who" else size)
        for column, size in longest.items()
        if size or column is columns[0]
    }

    def spare() -> int:
        return width - sum(needed.values()) - 2 * (len(needed) - 1)

    for key in _DROPPED:
        if spare() < 0:
            needed = {column: size for column, size in needed.items() if column.key != key}
    if spare() < 0:
        needed[columns[0]] = max(_MIN_NAME_WIDTH, needed[columns[0]] + spare())
    elif columns[-1] in needed:
        needed[columns[-1]] += spare()
    return needed


def _cell(column: NodeColumn, row: TableRow) -> str:
    return printable(column.cell(row))[: _MAX_WIDTHS.get(column.key)]


def _line(cells: Sequence[str], widths: Sequence[int], columns: Sequence[NodeColumn]) -> str:
    """Joins the cells into one table line. Numeric columns are right-aligned, and the others left-aligned."""
    placed = [
        (str.rjust if column.key in _RIGHT_ALIGNED else str.ljust)(_shortened(cell, width), width)
        for cell, width, column in zip(cells, widths, columns, strict=True)
    ]
    return "  ".join(placed).rstrip()


def _shortened(text: str, width: int) -> str:
    return text if len(text) <= width else f"{text[: width - 1]}…"


def _paint(row: TableRow) -> str:
    """Returns the ANSI style code for a table row.

    A row is red if its node is dead or overloaded, and dim if the node is gone for another reason. It is yellow if the
    node is suspect, unschedulable or nearly out of CPU or memory. The rows of GPUs ignore the node's load.
    """
    if row["state"] in GONE_STATES:
        return _BAD if row["state"] == "dead" else _DIM
    if row["state"] == "suspect" or row["schedulable"] != "yes":
        return _WARN
    if "device" in row:
        return ""
    full = any(isinstance(value := column.value(row), float) and value >= _FULL_PERCENT for column in (BUSY, USED))
    cpus = amounts.pool_of(row, "cpus")
    if cpus and _int(vital(row, "load1_centi")) > _OVERLOAD_PERCENT * cpus["total"]:
        return _BAD
    return _WARN if full else ""
