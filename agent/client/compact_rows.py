"""Compact rows: a form of the list `nodes` that a client need not decode again while the nodes do not change.

Decoding 64 rows with 60 labels takes longer than the agent needs for the whole answer. But labels change
rarely, and vitals every few seconds. So a compact row has both as encoded maps, and the client looks these bytes up in
a cache. The alternative was to send only what the connection has not seen yet. Then the agent would need memory for
each client, and both sides would have to agree on its content. Here each reply is complete.

The clients ask for compact rows, and expand them to the plain ones. Callers never see them.
"""

from __future__ import annotations

import functools

from ..errors import BadFrame
from .frames import decode

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# The version of the form, in the field `compact` of a request. An agent that does not know it sends plain rows.
VERSION = 1
# Limit of decoded maps in each cache, to bound the memory of a client. Longer answers are decoded each time.
_KEPT = 512
# Two caches, so that ever new vitals do not push out the labels.
_fields = functools.lru_cache(_KEPT)(decode)
_labels = functools.lru_cache(_KEPT)(decode)


def expand(compact: Any) -> list[dict[str, Any]]:
    """Returns the plain rows. They share nothing that a caller could change.

    Raises:
        BadFrame: these are not compact rows.
    """
    try:
        return [_row(fields, passing, labels) for fields, passing, labels in compact]
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise BadFrame(f"compact rows in a form that this client does not know: {error!r}") from error


def _row(fields: bytes, passing: list[Any], labels: bytes | None) -> dict[str, Any]:
    row = _fields(fields).copy()
    row["vitals"] = row["vitals"] and row["vitals"].copy()
    row["gpus_taken"] = row["gpus_taken"].copy()
    row["runtimes"] = decode(fields)["runtimes"] if row["runtimes"] else []  # faster than a deep copy
    row["here"], row["since_ms"], row["schedule_since_s"], row["schedule_deadline_s"], row["vitals_age_ms"] = passing
    if labels is not None:
        known = _labels(labels)["labels"]
        row["labels"] = None if known is None else known.copy()
    return row
