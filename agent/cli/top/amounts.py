"""Draws claimed, foreign and free amounts as marks and bars. Pure.

A row of `shoal top` is a row of `members` with two more fields: `stock`, its row of `capacity`, and `claims`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from ..columns import LIVING_STATES
from ..output import Answer, TableRow

CLAIMED, SHARED, FOREIGN, KEPT, FREE, RESERVED = "■◧▒◇□░"
# The colour (SGR) of each mark, and its form in a terminal without UTF-8.
COLOURS = {CLAIMED: "94", SHARED: "94", FOREIGN: "33", KEPT: "35", FREE: "32", RESERVED: "90"}
ASCII = str.maketrans({CLAIMED: "#", SHARED: "+", FOREIGN: "!", KEPT: "k", FREE: ".", RESERVED: "x", "…": "~"})
LEGEND = f"{FREE} free  {CLAIMED} claimed  {SHARED} partly  {FOREIGN} no claim  {KEPT} kept  {RESERVED} reserved"

_OF_STATE = {"claimed": CLAIMED, "shared": SHARED, "busy": FOREIGN, "kept": KEPT, "free": FREE}
# Limit of GPUs that get one mark each. More are drawn as a bar of this length.
_MAX_MARKS = 16

Parts = Mapping[str, float]
"""Amounts by their mark."""


def gpus_of(row: TableRow) -> list[Answer]:
    return row["stock"]["gpus"] if row.get("stock") else []


def pool_of(row: TableRow, name: str) -> Answer | None:
    return row["stock"]["pools"].get(name) if row.get("stock") else None


def user_of(claim: TableRow) -> str:
    """Returns who holds a claim or waits. A user whose name the node does not know comes as a number."""
    user: str = claim["user"] or "unknown"
    return f"uid {user}" if user.isdecimal() else user


def is_open(row: TableRow) -> bool:
    """Returns True if the node takes new work."""
    is_offered = row["schedulable"] == "yes" and row["weight"] > 0
    return is_offered and row["state"] in LIVING_STATES and not row.get("unreachable")


def mark(gpu: Answer) -> str:
    return _OF_STATE.get(gpu["state"], RESERVED)


def marks(gpus: list[Answer]) -> str:
    each = "".join(map(mark, gpus))
    return each if len(each) <= _MAX_MARKS else bar(Counter(each), _MAX_MARKS)


def pool_parts(pool: Answer) -> Parts:
    return _parts(pool["total"], pool["claimed"], pool.get("foreign", 0), pool["available"])


def memory_parts(gpu: Answer) -> Parts:
    if not gpu["memory_mb"] or gpu["state"] == "kept":
        return {mark(gpu): 1}
    return _parts(gpu["memory_mb"], gpu["claimed_mb"], gpu["foreign_mb"], gpu["free_mb"])


def _parts(total: float, claimed: float, foreign: float, free: float) -> Parts:
    rest = max(0, total - claimed - free)
    return {CLAIMED: claimed, FOREIGN: min(foreign, rest), FREE: free, RESERVED: max(0, rest - foreign)}


def total_parts(rows: Iterable[TableRow], name: str) -> Parts:
    """Adds up one pool, or the `gpus`. What is free on a node that takes no work counts as reserved."""
    total: dict[str, float] = dict.fromkeys(COLOURS, 0)
    for row in rows:
        pool = pool_of(row, name)
        parts: Parts = Counter(map(mark, gpus_of(row))) if name == "gpus" else pool_parts(pool) if pool else {}
        for kind, amount in parts.items():
            total[RESERVED if kind == FREE and not is_open(row) else kind] += amount
    return total


def bar(parts: Parts, width: int) -> str:
    """Returns `width` marks in proportion to the parts. A claimed or free part is shown however small it is."""
    whole = sum(parts.values())
    if whole <= 0:
        return " " * width
    exact = {kind: width * parts.get(kind, 0) / whole for kind in COLOURS}
    counts = {kind: max(int(size), size > 0 and kind in (CLAIMED, FREE)) for kind, size in exact.items()}
    while (missing := width - sum(counts.values())) > 0:
        counts[max(counts, key=lambda kind: exact[kind] - counts[kind])] += 1
    for _ in range(-missing):
        counts[max(counts, key=counts.__getitem__)] -= 1
    return "".join(kind * count for kind, count in counts.items())
