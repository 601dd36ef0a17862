"""The state of `shoal top` (sort order, filter, data), and its key bindings. Uses no terminal and no agent."""

from __future__ import annotations

from collections.abc import Sequence

from ..columns import COLUMNS, NodeColumn, Value, in_order
from ..output import Answer, TableRow, labels, vital

# Limit of kept events, so that memory does not grow while `shoal top` runs. Only the latest ones are shown.
EVENTS = 200
# Limit of characters in a typed filter, so that a large accidental paste is cut off.
_FILTER_CHARACTERS = 500
_QUIT = ("q", "Q", "eof")
_SCROLL = {"up": -1, "k": -1, "down": 1, "j": 1, "page-up": -10, "page-down": 10, "home": -(1 << 30), "end": 1 << 30}


def _busy(row: TableRow) -> Value:
    permille = vital(row, "cpu_busy_permille")
    return permille / 10 if isinstance(permille, int) else None


def _used(row: TableRow) -> Value:
    total, free = labels(row).get("ram_mb"), vital(row, "ram_available_mb")
    if not isinstance(total, int) or not isinstance(free, int) or total <= 0:
        return None
    return max(0.0, 100 * (1 - free / total))


def _percent(value: Value) -> str:
    return f"{value:.0f}%" if isinstance(value, float) else "-"


BUSY = NodeColumn("cpu", lambda row: _percent(_busy(row)), _busy)
USED = NodeColumn("mem", lambda row: _percent(_used(row)), _used, labels=("ram_mb",))
# The columns in display order. A narrow terminal omits columns in the order of `frame._DROPPED`.
SHOWN = (
    COLUMNS["name"], COLUMNS["state"], COLUMNS["since"], BUSY, COLUMNS["load"], COLUMNS["cpus"], USED, COLUMNS["free"],
    COLUMNS["ram"], COLUMNS["gpu"], COLUMNS["address"], COLUMNS["note"],
)  # fmt: skip
SORTS = (BUSY, USED, COLUMNS["load"], COLUMNS["free"], COLUMNS["name"], COLUMNS["state"], COLUMNS["since"])
# Columns that are sorted with the highest value first.
_DESCENDING = (BUSY, USED, COLUMNS["load"])
LABELS = sorted({key for column in (*SHOWN, *SORTS) for key in column.labels})


class TopState:
    """The choices of the user, and the last answer of the agent."""

    def __init__(self, sort: NodeColumn | None = None, *, reverse: bool | None = None, wanted: str = "") -> None:
        self.sort: NodeColumn = SORTS[0] if sort is None else sort
        self.reverse: bool = self.sort in _DESCENDING if reverse is None else reverse
        self.wanted: str = wanted
        """The requirement for the nodes shown. The agent checks it."""
        self.typing: str | None = None
        """The filter while it is typed."""
        self.offset: int = 0
        self.paused: bool = False
        self.shows_help: bool = False
        self.problem = ""
        """Error or warnings of the last refresh, shown instead of the totals; empty if there are none."""
        self.status: Answer = {}
        self.rows: Sequence[TableRow] = ()
        self.events: list[str] = []

    @property
    def in_order(self) -> list[TableRow]:
        return in_order(self.rows, self.sort, reverse=self.reverse)

    def add_event(self, line: str) -> None:
        """Adds an event line, and keeps the last `EVENTS` lines. Replaces the list, so another thread may read it."""
        self.events = [*self.events, line][-EVENTS:]

    def press(self, key: str) -> bool:
        """Handles a key press. Returns False if the user quits."""
        if self.typing is not None:
            self._type(key)
        elif key in _QUIT:
            return False
        elif key in _SCROLL:
            self.offset = max(0, min(self.offset + _SCROLL[key], len(self.rows) - 1))
        elif key in ("s", "S"):
            at = SORTS.index(self.sort) if self.sort in SORTS else -1
            self.sort = SORTS[(at + (1 if key == "s" else -1)) % len(SORTS)]
            self.reverse = self.sort in _DESCENDING
        elif key == "r":
            self.reverse = not self.reverse
        elif key in ("p", " "):
            self.paused = not self.paused
        elif key in ("h", "?"):
            self.shows_help = not self.shows_help
        elif key == "/":
            self.typing = self.wanted
        elif key == "escape":
            self.wanted, self.shows_help, self.offset = "", False, 0
        return True

    def _type(self, key: str) -> None:
        typed = self.typing or ""
        if key == "enter":
            self.wanted, self.typing, self.offset = typed.strip(), None, 0
        elif key in ("escape", "eof"):
            self.typing = None
        elif key == "backspace":
            self.typing = typed[:-1]
        elif key == "clear":
            self.typing = ""
        elif len(key) == 1 and key.isprintable() and len(typed) < _FILTER_CHARACTERS:
            self.typing = typed + key
