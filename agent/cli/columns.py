"""The columns of a list of nodes: text for people, value for sorting and CSV, and the labels that they need.

`shoal members`, `shoal find` and `shoal top` use them. `--columns` and `--sort` name a column by its key; `label:KEY`
is a column for any label.
"""

from __future__ import annotations

from ...capabilities.values.errors import nearest
from ..config.label_text import label_text
from ..errors import UsageError
from . import output

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from .output import TableRow

    Value = bool | int | float | str | None


_LABEL = "label:"
# Limit of columns in one list.
_COLUMNS_MOST = 64
# Age of the vitals in ms above which the list marks a node, because its load may have changed.
_STALE_MS = 120_000
_USUAL_WEIGHT = 100
LIVE_STATES = ("alive", "suspect")
GONE_STATES = ("dead", "left")
STATES = (*LIVE_STATES, *GONE_STATES)


class NodeColumn:
    """A column of a node list.

    `cell` gives a row's text for tables; `value` gives its value for sorting and CSV, or None when unknown. `field` is
    the CSV header, with the unit. `labels` are the label keys that the column reads.
    """

    def __init__(
        self,
        key: str,
        cell: Callable[[TableRow], object],
        value: Callable[[TableRow], Value] | None = None,
        *,
        field: str = "",
        labels: Sequence[str] = (),
    ) -> None:
        self.key = key
        self.header: str = key.removeprefix(_LABEL).upper()
        self.cell = cell
        self.value: Callable[[TableRow], Value] = value or _text_of(cell)
        self.field: str = field or key
        self.labels = labels

    @property
    def shown(self) -> output.Column:
        """Returns header and cell for a table."""
        return self.header, self.cell


def _text_of(cell: Callable[[TableRow], object]) -> Callable[[TableRow], Value]:
    """Returns the default `value` function of a column: the cell's text, or None if the cell is empty or `-`."""

    def value(row: TableRow) -> Value:
        text = str(cell(row))
        return None if text in ("-", "") else text

    return value


def _label(key: str) -> Callable[[TableRow], str]:
    return lambda row: str(output.labels(row).get(key, "-"))


def _label_value(key: str) -> Callable[[TableRow], Value]:
    return lambda row: output.labels(row).get(key)


def _amount_column(key: str, label: str) -> NodeColumn:
    value = _label_value(label)
    return NodeColumn(key, lambda row: output.amount(value(row)), value, field=label, labels=(label,))


def _vital(key: str) -> Callable[[TableRow], Value]:
    return lambda row: output.vital(row, key)


def _seconds(key: str) -> Callable[[TableRow], Value]:
    return lambda row: None if row.get(key) is None else row[key] // 1000


def _load(row: TableRow) -> Value:
    centi = _vital("load1_centi")(row)
    return centi / 100 if isinstance(centi, int) else None


def _name(row: TableRow) -> str:
    return row.get("name") or row["node_id"][:12]


def _gpu(row: TableRow) -> str:
    found = output.labels(row)
    count, name = found.get("gpu_count"), found.get("gpu_name")
    if not count and found.get("gpu_nvidia") is not True:
        return "-"
    memory = f" {output.amount(found['gpu_vram_mb'])}" if "gpu_vram_mb" in found else ""
    taken = f", {len(row['gpus_taken'])} taken" if row.get("gpus_taken") else ""
    return f"{count or 1} x {name or 'GPU'}{memory}{taken}"


def schedule_text(row: TableRow) -> str:
    """Formats a node's cordon or drain state with the operator's reason: `draining 5m, 9m left: kernel update`."""
    text = str(row["schedulable"])
    if row["schedule_since_s"] is not None:
        text += f" {output.age(row['schedule_since_s'] * 1000)}"
    left = row["schedule_deadline_s"]
    if left is not None:
        text += f", {output.age(left * 1000)} left" if left >= 0 else f", {output.age(-left * 1000)} overdue"
    return f"{text}: {row['schedule_reason']}" if row["schedule_reason"] else text


def _note(row: TableRow) -> str:
    notes = ["here"] if row["here"] else []
    if row["schedulable"] != "yes":
        notes.append(str(row["schedulable"]))
    if row["weight"] != _USUAL_WEIGHT:
        notes.append(f"weight {row['weight']}")
    if row.get("unreachable"):
        notes.append("unreachable")
    if row["udp_broken"]:
        notes.append("udp broken")
    if row["error"] is not None:
        notes.append(f"record unreadable: {row['error']}")
    elif row.get("labels", {}) is None:
        notes.append("no record yet")
    if row["state"] in LIVE_STATES and (row["vitals_age_ms"] or 0) > _STALE_MS:
        notes.append("stale")
    return ", ".join(notes)


_ALL = (
    NodeColumn("name", _name),
    NodeColumn("id", lambda row: row["node_id"]),
    NodeColumn("state", lambda row: row["state"]),
    NodeColumn("since", lambda row: output.age(row.get("since_ms")), _seconds("since_ms"), field="since_s"),
    NodeColumn("seen", lambda row: output.age(row.get("vitals_age_ms")), _seconds("vitals_age_ms"), field="seen_s"),
    NodeColumn("address", lambda row: row.get("addr") or "-"),
    NodeColumn("generation", lambda row: str(row["generation"]), lambda row: row["generation"]),
    NodeColumn("schedule", schedule_text, lambda row: row["schedulable"]),
    NodeColumn("weight", lambda row: str(row["weight"]), lambda row: row["weight"]),
    NodeColumn("arch", _label("arch"), labels=("arch",)),
    NodeColumn("os", _label("os"), labels=("os",)),
    NodeColumn("kernel", _label("kernel"), labels=("kernel",)),
    NodeColumn("cpus", _label("cpu_count"), _label_value("cpu_count"), labels=("cpu_count",)),
    _amount_column("ram", "ram_mb"),
    NodeColumn("free", output.free, _vital("ram_available_mb"), field="free_mb"),
    NodeColumn(
        "reserved",
        lambda row: output.amount(output.vital(row, "reserved_mb") or None),
        _vital("reserved_mb"),
        field="reserved_mb",
    ),
    NodeColumn("load", output.load, _load, field="load1"),
    NodeColumn("gpu", _gpu, labels=("gpu_nvidia", "gpu_count", "gpu_name", "gpu_vram_mb")),
    _amount_column("vram", "gpu_vram_mb"),
    NodeColumn("note", _note, labels=("os",)),
)
COLUMNS = {column.key: column for column in _ALL}
FIND_KEYS = ("name", "state", "address", "arch", "cpus", "ram", "free", "load", "gpu", "note")
MEMBERS_KEYS = ("name", "state", "since", "seen", *FIND_KEYS[2:])
WIDE_KEYS = (
    *("name", "state", "since", "seen", "address", "schedule", "weight", "arch", "cpus", "ram", "free"),
    *("reserved", "load", "gpu", "os", "kernel", "generation", "id", "note"),
)


def column_named(key: str, option: str) -> NodeColumn:
    """Returns the column with this key.

    Raises:
        UsageError: no column has this key. The message names the command-line `option`, the hint the nearest key.
    """
    if key.startswith(_LABEL) and len(key) > len(_LABEL):
        name = key.removeprefix(_LABEL)
        return NodeColumn(key, lambda row: _label_cell(row, name), _label_value(name), labels=(name,))
    column = COLUMNS.get(key.lower())
    if column is None:
        close = nearest(key, COLUMNS)
        hint = f"did you mean {close}?" if close else f"columns are {', '.join(COLUMNS)}, and label:KEY for any label"
        raise UsageError(f"{option}: there is no column {key!r}", hint=hint)
    return column


def _label_cell(row: TableRow, key: str) -> str:
    value = output.labels(row).get(key)
    return "-" if value is None else label_text(value)


def columns_named(text: str) -> list[NodeColumn]:
    """Returns the columns of a list such as `name,load,label:zone`, each once.

    Raises:
        UsageError: a column is unknown, or the list is empty or too long.
    """
    keys = dict.fromkeys(key.strip() for key in text.split(",") if key.strip())
    if not 0 < len(keys) <= _COLUMNS_MOST:
        raise UsageError(f"--columns takes 1 to {_COLUMNS_MOST} columns, not {len(keys)}")
    return [column_named(key, "--columns") for key in keys]


def in_order(rows: Iterable[TableRow], column: NodeColumn, *, reverse: bool) -> list[TableRow]:
    """Sorts rows by the value of a column.

    Rows without a value come last in both directions; equal ones keep their order.
    """
    known: list[TableRow] = []
    unknown: list[TableRow] = []
    for row in rows:
        (unknown if column.value(row) is None else known).append(row)
    known.sort(key=lambda row: _sortable(column, row), reverse=reverse)
    return known + unknown


def _sortable(column: NodeColumn, row: TableRow) -> tuple[int, bool | int | float | str]:
    """Returns a sort key. Numbers come before texts, because the type of a label can differ between nodes."""
    value = column.value(row)
    if column.key == "state" and value in STATES:
        return 0, STATES.index(str(value))
    return (1, value) if isinstance(value, str) else (0, value or 0)
